"""Sessions whose values lie in memory that is shared with the service, or partly do."""

import random
import threading
import time
from collections.abc import Callable, Iterator
from itertools import combinations

import numpy as np
import pytest

from tf_syncdist.aggregation import joining
from tf_syncdist.aggregation.rounds.rounds import Outcome
from tf_syncdist.aggregation.workers.member import WorkerMemory
from tf_syncdist.errors import ServiceError
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session import shared_memory as worker_memory
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.wire.shared_segment import Segment, SegmentError

from .exact_runs import ExactRuns, same, values_of

Serve = Callable[..., object]
SPECS = [TensorSpec("float32", (700, 3)), TensorSpec("int64", (5,)), TensorSpec("float32", (90,))]
BUCKET_BYTES = 2000
RUNS = ExactRuns(SPECS, lambda shards: plan(SPECS, BUCKET_BYTES, shards))


@pytest.fixture
def in_memory(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, int]]:
    """Counts what is read from shared memory, by the service and by workers."""
    counts = {"service": 0, "worker": 0}
    # However slow the machine is, memory is used as soon as there is an answer.
    monkeypatch.setattr(worker_memory, "_ANSWER_SECONDS", 30.0)

    def counted(name: str, read: Callable) -> Callable:
        def wrapped(*args: object) -> object:
            counts[name] += 1
            return read(*args)

        return wrapped

    for name, cls, method in (
        ("service", WorkerMemory, "read"),
        ("worker", worker_memory.SharedMemory, "find"),
    ):
        monkeypatch.setattr(cls, method, counted(name, getattr(cls, method)))
    yield counts


@pytest.mark.parametrize("transports", [("auto",) * 3, ("grpc",) * 3, ("grpc", "auto", "auto")])
@pytest.mark.parametrize(("b", "shards"), [(0, 1), (0, 2), (1, 1)])
def test_workers_with_and_without_shared_memory_get_the_same_bytes(
    serve: Serve, in_memory: dict[str, int], transports: tuple[str, ...], b: int, shards: int
) -> None:
    service, runs = serve(3, b=b, shards=shards), 30
    sessions = [service.session(w, transport=t) for w, t in enumerate(transports)]

    def work(session: Session) -> list[list[np.ndarray]]:
        rng = random.Random(session.config.worker)
        results = []
        for run in range(runs):
            time.sleep(rng.choice([0, 0, 0.005]))
            results.append(RUNS.do(session, run))
        return results

    results = service.together(*(lambda s=s: work(s) for s in sessions))
    for run in range(runs):
        assert all(same(r[run], results[0][run]) for r in results)
        if b == 0:
            assert same(results[0][run], RUNS.total((0, 1, 2), run))
    assert (in_memory["service"] > 0, in_memory["worker"] > 0) == ("auto" in transports,) * 2
    assert not any(service.notices)


@pytest.mark.parametrize("what, forced", [("open", False), ("open", True), ("create", False)])
def test_without_shared_memory_a_run_goes_on_over_grpc_unless_it_was_asked_for(
    serve: Serve,
    monkeypatch: pytest.MonkeyPatch,
    in_memory: dict[str, int],
    what: str,
    forced: bool,
) -> None:
    def cannot(*_: object, **__: object) -> Segment:
        raise SegmentError(f"cannot {what} memory (of the test)")

    monkeypatch.setattr(Segment, what, cannot)
    service = serve(2, transport="shared_memory" if forced else "auto")
    sessions = service.sessions()

    def work(session: Session) -> list[np.ndarray]:
        for run in range(20):
            result = RUNS.do(session, run)
        return result

    if forced:
        with pytest.raises(ServiceError, match="shared_memory.*of the test"):
            service.together(*(lambda s=s: work(s) for s in sessions))
        return
    for result in service.together(*(lambda s=s: work(s) for s in sessions)):
        assert same(result, RUNS.total((0, 1), 19))
    assert in_memory == {"service": 0, "worker": 0}
    for worker, notices in enumerate(service.notices):
        (notice,) = notices
        assert f"worker {worker} shares no memory with the aggregator" in notice
        assert "over the network" in notice


def test_a_service_of_another_host_is_not_asked_for_memory(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = serve(1)
    monkeypatch.setattr(joining, "host_id", lambda: "another machine")
    with pytest.raises(ServiceError, match="same machine.*Remove the `transport` argument"):
        service.session(0, transport="shared_memory")


def test_a_location_beyond_a_segment_is_refused(serve: Serve) -> None:
    service = serve(1)
    session = service.session(0)
    RUNS.do(session, 0)
    service.until(lambda: do_run_in_memory(session))
    bad = pb.Contribution(step=session_run(session), num_slices=1, dtype=pb.FLOAT32, elements=1000)
    bad.location.segment, bad.location.offset = 0, 2**40
    session.first.send(pb.ToAggregator(contribution=bad))  # noqa: SLF001
    with pytest.raises(ServiceError, match="INVALID_ARGUMENT.*1000 value"):
        session.receive(session_run(session), 0, plan(SPECS, BUCKET_BYTES, 1), values_of(SPECS, 0))


def test_memory_of_which_a_new_stream_knows_nothing_is_not_named_there(
    serve: Serve, in_memory: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    service = serve(1)
    session = service.session(0)
    RUNS.do(session, 0)
    service.until(lambda: do_run_in_memory(session))
    said, offer = [], worker_memory.SharedMemory.offer

    def late(memory: worker_memory.SharedMemory, *args: object) -> bytes | None:
        said.append(offer(memory, *args))
        if len(said) == 1:
            session.connections[0].abandon()
            service.until(lambda: session.is_ready and session.first.memory not in (None, memory))
        return said[-1]

    monkeypatch.setattr(worker_memory.SharedMemory, "offer", late)
    do_run_in_memory(session)
    assert said[0] is not None


def session_run(session: Session) -> int:
    """The run that a session is about to begin."""
    return session.exchanges.finished  # noqa: SLF001


def do_run_in_memory(session: Session) -> bool:
    """Does one more run and returns whether its values were in shared memory."""
    RUNS.do(session, session_run(session))
    return bool(session.first.memory._answered)  # noqa: SLF001


@pytest.mark.parametrize("transports", [("auto",) * 3, ("grpc",) * 3, ("auto", "grpc", "auto")])
def test_deterministic_sums_do_not_depend_on_the_order_of_arrival(
    serve: Serve, transports: tuple[str, ...]
) -> None:
    specs = [TensorSpec("float32", (500,))]
    way = plan(specs, 400, 1)
    rng = np.random.default_rng(0)
    # Sums of these differ with the order.
    mine = [(rng.normal(size=500) * 10.0 ** rng.integers(-6, 6, 500)).astype("f4") for _ in "abc"]
    expected = (mine[0] + mine[1]) + mine[2]
    assert any(
        (mine[a] + mine[b] + mine[3 - a - b]).tobytes() != expected.tobytes()
        for a, b in combinations(range(3), 2)
    )
    service = serve(3, deterministic=True)
    sessions = [service.session(w, transport=t) for w, t in enumerate(transports)]

    def work(session: Session) -> list[bytes]:
        found = []
        for run in range(8):
            time.sleep(0.01 * ((session.config.worker + run) % 3))
            session.send(run, 0, way, [mine[session.config.worker]])
            out = [np.zeros(500, "f4")]
            session.receive(run, 0, way, out)
            session.finish(pb.StepFinished(step=run, all_reduces=1, outcome=Outcome.CONTRIBUTED))
            found.append(out[0].tobytes())
        return found

    for found in service.together(*(lambda s=s: work(s) for s in sessions)):
        assert set(found) == {expected.tobytes()}


def test_a_service_ends_although_values_wait_for_their_turn(serve: Serve) -> None:
    """Its threads would keep the process, also after the program is done."""
    before = set(threading.enumerate())
    service = serve(2, deterministic=True, transport="grpc")
    _, second = service.sessions()
    second.send(0, 0, plan(SPECS, BUCKET_BYTES, 1), values_of(SPECS, 1))
    service.until(lambda: service.servers[0].job)
    time.sleep(0.3)
    service.servers[0].close(grace_seconds=0)

    def reads(thread: threading.Thread) -> bool:
        return thread.name == "tf_syncdist_reader" and thread not in before

    service.until(lambda: not any(map(reads, threading.enumerate())))
    # Those that send have come to their end when nothing is left to be sent.
    assert not service.servers[0].job._streams  # noqa: SLF001
