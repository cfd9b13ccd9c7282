"""Variables and metrics that travel between workers, by a real service over real sockets."""

import functools
import threading
import time
from collections.abc import Callable

import ml_dtypes
import numpy as np
import pytest

from tf_syncdist.aggregation.rounds.rounds import Outcome
from tf_syncdist.aggregation.workers.limits import Limits
from tf_syncdist.control import recovery
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session import state_transfer
from tf_syncdist.transport.session.session import Session

Serve = Callable[..., object]
WAY = plan([TensorSpec("float32", (2,))], 100, 1)


def do_run(session: Session, run: int, outcome: Outcome = Outcome.CONTRIBUTED) -> bool:
    """Takes a worker through a run; returns whether there was a result."""
    if outcome is Outcome.CONTRIBUTED:
        session.send(run, 0, WAY, [np.ones(2, "f4")])
    found = session.receive(run, 0, WAY, [np.empty(2, "f4")])
    session.finish(pb.StepFinished(step=run, all_reduces=1, outcome=outcome))
    return found is not None


def behind(serve: Serve, num_workers: int = 2) -> tuple:
    """A job without history whose worker 0 has done 9 runs and the others have done one.

    Runs 1 to 3 were sent to the others before they were gone, so run 4 is the first they lack.
    """
    service = serve(num_workers, b=num_workers - 1, history_rounds=1, history_bytes=0)
    sessions = service.sessions()
    for run in range(9):
        assert do_run(sessions[0], run)
    for session in sessions[1:]:
        service.until(lambda s=session: s.exchanges_of(8) is not None)
        for run in range(4):
            assert session.wait_results(run)
            assert do_run(session, run, Outcome.REPLAYED)
        assert not session.wait_results(4)
    return service, sessions


def state() -> list[np.ndarray]:
    """Variables of many types and sizes; the first one travels in several pieces."""
    rng = np.random.default_rng(0)
    return [
        rng.normal(size=(3, 2**18)).astype("f4"),
        np.array(7, "i8"),
        np.zeros((0, 3), "f4"),
        rng.normal(size=5).astype("f8"),
        np.array([True, False]),
        rng.normal(size=3).astype("f2"),
        np.asfortranarray(rng.integers(0, 255, (4, 5)).astype("u1")),
        np.zeros((2, 0), "i4"),
    ]


def specs_of(values: list[np.ndarray]) -> list[tuple[str, str, tuple[int, ...]]]:
    """What a worker says about its variables."""
    return [(f"v{i}", v.dtype.name, v.shape) for i, v in enumerate(values)]


def same(values: list[np.ndarray], others: list[np.ndarray]) -> bool:
    """Whether variables are equal, bit for bit."""
    return all(
        (a.dtype, a.shape, a.tobytes()) == (b.dtype, b.shape, b.tobytes())
        for a, b in zip(values, others, strict=True)
    )


@pytest.mark.parametrize(
    "values",
    [state(), [np.arange(3).astype(ml_dtypes.bfloat16)]],
    ids=["many", "bfloat16"],
)
def test_the_variables_of_worker_0_come_to_all_others(
    serve: Serve, values: list[np.ndarray]
) -> None:
    service = serve(3)
    specs = specs_of(values)

    def start(session: Session) -> list[np.ndarray]:
        session.states.agree(7, specs)
        if session.config.worker == 0:
            session.states.give_variables(0, 7, values)
            return values
        received = session.states.receive_variables(specs)
        assert received.run == 7
        return received.values

    for received in service.together(*(functools.partial(start, s) for s in service.sessions())):
        assert same(received, values)


def test_only_what_workers_do_not_hold_alike_is_sent(serve: Serve) -> None:
    service, specs = serve(3), specs_of(state())
    sessions = service.sessions()
    sent: list[int] = []
    send = sessions[0].states._send

    def count(stream: object, message: object, *pieces: memoryview) -> None:
        sent.extend(piece.nbytes for piece in pieces)
        send(stream, message, *pieces)

    sessions[0].states._send = count

    def start(session: Session, run: int) -> list[np.ndarray | None]:
        values = state()
        if run and session.config.worker == 2:
            values[3] = values[3] + 1
        assert not session.states.agree(run, [(f"{run}/{n}", *rest) for n, *rest in specs], values)
        if session.config.worker == 0:
            session.states.give_variables(0, run, values)
            return values
        return session.states.receive_variables(specs).values

    for run in (0, 1):
        starts = (functools.partial(start, s, run) for s in sessions)
        values, *others = service.together(*starts)
        for given in others:
            expected = [None] * len(values)
            if run:
                expected[3] = values[3]
            assert str(given) == str(expected)
        assert sum(sent) == (values[3].nbytes if run else 0)


def test_time_is_not_up_while_a_state_is_arriving(serve: Serve) -> None:
    service, seconds = serve(2), 4.0
    giver, receiver = service.sessions()
    values = [np.full(2, n, "f4") for n in range(4)]
    specs, send = specs_of(values), giver.states._send

    def slowly(*args: object) -> None:
        time.sleep(0.3 * seconds)
        send(*args)

    giver.states._send = slowly

    def give() -> None:
        giver.states.agree(0, specs)
        giver.states.give_variables(0, 0, values)

    def receive() -> None:
        receiver.states.agree(0, specs)
        service.be_impatient(timeout_seconds=seconds)
        began = time.monotonic()
        assert same(receiver.states.receive_variables(specs).values, values)
        assert time.monotonic() - began > seconds

    service.together(give, receive)


def test_a_worker_too_far_behind_gets_the_state_of_one_that_is_not(serve: Serve) -> None:
    service, (giver, receiver) = behind(serve)
    assert receiver.receive(4, 0, WAY, [np.empty(2, "f4")]) is None
    receiver.states.request_variables(4)
    (request,) = service.until(giver.states.take_state_requests)
    assert giver.states.take_state_requests() == []
    values = state()
    giver.states.give_variables(request, 9, values, specs_of(values))
    received = receiver.states.receive_variables(specs_of(values))
    assert received.run == 9 and same(received.values, values)
    # Both go on from there.
    receiver.resume(9, 5, received.told)
    assert do_run(giver, 9)
    service.until(lambda: receiver.exchanges_of(9) is not None)
    assert do_run(receiver, 9, Outcome.REPLAYED)
    service.until(lambda: giver.report().workers[1].replayed == 10)
    report = giver.report().workers[1]
    assert (report.missed, report.contributed, report.late) == (5, 0, 0)

    assert do_run(giver, 10)
    giver.goodbye(pb.FINISHED, 11)
    service.until(lambda: receiver.job_state.job_over)
    # Nobody has anything to do any more but to wait for this worker. So it asks at once again.
    receiver.states.request_variables(10)
    service.until(giver.states.take_state_requests)


def test_who_needs_a_state_again_has_it_soon_if_the_others_stand_still(serve: Serve) -> None:
    """They may be waiting for this worker."""
    service, (giver, receiver) = behind(serve)
    values = state()
    began = time.monotonic()
    for _ in range(2):
        receiver.states.request_variables(4)
        for request in service.until(giver.states.take_state_requests):
            giver.states.give_variables(request, 9, values, specs_of(values))
        assert receiver.states.receive_variables(specs_of(values)).run == 9
    assert time.monotonic() - began < 0.5 * state_transfer._STATE_PAUSE_SECONDS


@pytest.mark.parametrize("lost", ["a stream", "the aggregator"])
def test_all_begin_alike_if_worker_0_is_interrupted(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    """Before it knows that all agree, or while it gives its variables."""
    monkeypatch.setattr(recovery, "GRACE_SECONDS", 30.0)  # All are to come back.
    service = serve(3)
    workers = service.workers()
    session = workers[0].session
    handlers, send, sent = session._handlers, session.states._send, []
    hear = handlers["manifest_verdict"]

    def interrupt() -> None:
        if lost == "the aggregator":
            service.restart(0)
        else:
            session.connections[0].abandon()
        service.until(lambda: "reconnected to the aggregator" in " ".join(service.notices[0]))

    def miss(*_: object) -> bool:
        handlers["manifest_verdict"] = hear
        threading.Thread(target=interrupt).start()
        return False

    def send_some(*args: object) -> None:
        sent.append(args)
        if len(sent) == 2:
            interrupt()
        send(*args)

    if lost == "the aggregator":
        session.states._send = send_some
    else:
        handlers["manifest_verdict"] = miss
    left, done = set(workers), threading.Event()

    def train(worker: object) -> None:
        worker.do_runs(worker.site("a", "b"), 3)
        left.remove(worker)
        if not left:
            done.set()
        # Others may need its state.
        worker.answer(done)

    service.together(*(functools.partial(train, worker) for worker in workers))
    assert len({worker.bytes for worker in workers}) == 1


def test_a_state_arrives_that_is_larger_than_what_a_service_keeps_for_a_worker(
    serve: Serve,
) -> None:
    service = serve(2, transport="tcp", limits=Limits(worker_bytes=8 * 2**20))
    giver, receiver = service.session(0), service.session(1, limit_gbps=1.0)
    values = [np.arange(6 * 2**20, dtype="f4")]
    specs = specs_of(values)

    def give() -> None:
        giver.states.agree(0, specs)
        giver.states.give_variables(0, 0, values)

    def receive() -> list[np.ndarray]:
        receiver.states.agree(0, specs)
        return receiver.states.receive_variables(specs).values

    assert same(service.together(give, receive)[1], values)
