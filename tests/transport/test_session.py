"""Sessions of workers with a real service, over real sockets."""

import socket
import threading
import time
from collections.abc import Callable

import numpy as np
import pytest

from tf_syncdist.aggregation.job import Job
from tf_syncdist.errors import (
    AggregatorUnreachableError,
    ServiceError,
    SyncDistError,
    WaitTimeoutError,
)
from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session import reconnection
from tf_syncdist.transport.session.session import Session

from .exact_runs import ExactRuns, same, values_of

Serve = Callable[..., object]
SPECS = [TensorSpec("float32", (5, 7)), TensorSpec("int32", ()), TensorSpec("float32", (0, 3))]


def way(shards: int = 1) -> ExchangePlan:
    """Cuts `SPECS` into 4 slices."""
    return plan(SPECS, 48, shards)


RUNS = ExactRuns(SPECS, way)


def receive(session: Session, run: int = 0, exchange: int = 0) -> tuple[list, tuple | None]:
    """Returns the result of an exchange, and in how many slices the worker is."""
    shards = len(session.config.addresses)
    arrays = [np.full(s.shape, -7, s.dtype) for s in SPECS]
    return arrays, session.receive(run, exchange, way(shards), arrays)


def counts(job: Job) -> list[tuple[int, ...]]:
    """What a shard has counted for every worker."""
    return [(w.contributed, w.late, w.partly_used, w.replayed) for w in job.report().workers]


@pytest.mark.parametrize("shards", [1, 2])
def test_everybody_gets_the_sum_of_the_first_n_and_the_late_one_too(
    serve: Serve, shards: int
) -> None:
    service = serve(3, b=1, shards=shards)
    fast, also_fast, slow = service.sessions()
    first, second = service.together(lambda: RUNS.do(fast, 0), lambda: RUNS.do(also_fast, 0))
    service.until(lambda: slow.exchanges_of(0) is not None)
    assert slow.exchanges_of(0) == 1
    third = RUNS.do(slow, 0)
    assert same(first, RUNS.total([0, 1])) and same(second, first) and same(third, first)
    for server in service.servers:
        service.until(lambda job=server.job: sum(map(sum, counts(job))) == 3)
        assert counts(server.job) == [(1, 0, 0, 0), (1, 0, 0, 0), (0, 1, 0, 0)]
        assert server.job.report().rounds == 1


@pytest.mark.parametrize(
    ("weights", "expected"), [((0.5, 1.5), 2 * 3.5 / 2), ((None, 3.0), 2 * 7 / 4), ((0.0, 0.0), 0)]
)
def test_a_slice_is_a_mean_by_the_weights_of_its_contributors(serve, weights, expected):
    *in_time, late = serve(3, b=1, shards=2).sessions()
    cut = plan([TensorSpec("float32", (24,))], 48, 2)
    for value, (session, weight) in enumerate(zip(in_time, weights, strict=True), 1):
        factor = 1.0 if weight is None else weight
        session.send(0, 0, cut, [np.full(24, value * factor, "f4")], weight=weight)
    for session in (*in_time, late):
        result = np.empty(24, "f4")
        session.receive(0, 0, cut, [result])
        assert (result == expected).all()


def test_the_aggregator_multiplies_float16_values_by_their_weights(serve: Serve) -> None:
    sessions, cut = serve(2).sessions(), plan([TensorSpec("float16", (24,))], 48, 1)
    for value, (session, weight) in enumerate(zip(sessions, (1e5, 3e5), strict=True), 1):
        session.send(0, 0, cut, [np.full(24, value, "f2")], weight=weight)
    for session in sessions:
        result = np.empty(24, "f2")
        session.receive(0, 0, cut, [result])
        assert (result == 2 * 7 / 4).all()


def test_tensors_that_are_not_contiguous_can_be_sent(serve: Serve) -> None:
    (session,) = serve(1).sessions()
    mine = values_of(SPECS, 0)
    session.send(0, 0, way(), [np.asfortranarray(mine[0]), *mine[1:]])
    assert same(receive(session)[0], mine)


def test_an_exchange_of_nothing_has_a_result_at_once(serve: Serve) -> None:
    session, _ = serve(2).sessions()
    nothing, empty = plan(SPECS[2:], 48, 1), [np.zeros((0, 3), "f4")]
    session.send(0, 0, nothing, empty)
    assert session.receive(0, 0, nothing, empty) == (0, 0)


@pytest.mark.parametrize(
    "name, value",
    [
        ("num_workers", 4),
        ("cutoff", '{"class_name": "FullSync", "config": {}}'),
        ("history_rounds", 9),
        ("history_bytes", 9),
        ("propagation", '{"class_name": "x"}'),
        ("credit_bytes", 7),
        ("steps_ahead", 7),
        ("center", serialize(AsyncCenter())),
    ],
)
def test_workers_must_believe_in_the_same_job(serve: Serve, name: str, value: object) -> None:
    service = serve(3)
    service.session(0)
    with pytest.raises(ServiceError, match=f"INVALID_ARGUMENT.*same `{name}`") as error:
        service.session(1, **{name: value})
    for both in (value, getattr(service.config, name)):
        assert repr(both) in str(error.value)
    # The refused worker can come again with the right arguments.
    assert service.session(1).job_seed == service.session(2).job_seed


def test_a_worker_that_is_there_is_refused(serve: Serve) -> None:
    service = serve(2)
    first, second = service.sessions()
    with pytest.raises(ServiceError, match="worker 1 is already connected.*of 2 workers has been"):
        service.session(1)
    second.close()
    service.until(lambda: any("worker 1 disconnected" in n for n in service.notices[0]))
    first.send(0, 0, way(), values_of(SPECS, 0))
    assert receive(first)[1] == (4, 4)


@pytest.mark.parametrize("listens", [False, True])
def test_an_address_without_service_is_an_error_in_time(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, listens: bool
) -> None:
    service, reach = serve(1), reconnection.reach
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        if listens:
            other.listen()
        address = f"127.0.0.1:{other.getsockname()[1]}"

        def reach_or_hurry(to: str, seconds: float, *args: object) -> object:
            # The service that is there may need all of its time on a busy machine.
            return reach(to, seconds / (60 if to == address else 1), *args)

        monkeypatch.setattr(reconnection, "reach", reach_or_hurry)
        addresses = (*service.config.addresses, address)
        started = time.monotonic()
        served_by = ("ps 0", "ps 1")
        hint = "log of ps 1.*TLS" if listens else "ps 1 never started .* may have finished"
        with pytest.raises(AggregatorUnreachableError, match=f"{address} within 0.5 s.*{hint}"):
            service.session(
                0, addresses=addresses, served_by=served_by, connect_timeout_seconds=30.0
            )
    assert 0.4 < time.monotonic() - started < 25
    service.until(lambda: not service.servers[0].job.in_progress)


def test_a_service_that_goes_away_is_an_error_that_names_it(serve: Serve) -> None:
    service = serve(2, served_by=("ps 0",))
    session, _ = service.sessions()
    service.be_impatient(connect_timeout_seconds=1.0)
    threading.Timer(0.1, service.servers[0].close, (0,)).start()
    address = service.config.addresses[0]
    told = f"Lost the connection .* {address}.* after [1-9].* s.*log of ps 0.*Restart the job"
    with pytest.raises(ServiceError, match=told):
        receive(session)
    assert session.has_failed
    with pytest.raises(ServiceError):
        session.report()


def test_waits_have_a_deadline(serve: Serve) -> None:
    service = serve(2, timeout_seconds=0.2)
    session, _ = service.sessions()
    session.send(0, 0, way(), values_of(SPECS, 0))
    for wait in (
        lambda: receive(session),
        lambda: session.collectives.barrier(Collective("metrics").at(0)),
        lambda: session.states.agree(0, [("kernel", "float32", (2,))]),
        lambda: session.states.receive_variables([]),
    ):
        started = time.monotonic()
        with pytest.raises(WaitTimeoutError, match="Worker 0 waited 0.2 s for"):
            wait()
        assert 0.1 < time.monotonic() - started < 20


def test_cancel_wakes_a_wait_and_ends_later_ones(serve: Serve) -> None:
    session, _ = serve(2).sessions()
    threading.Timer(0.1, session.cancel, (KeyError("mine"),)).start()
    started = time.monotonic()
    for _ in range(2):
        with pytest.raises(KeyError, match="mine"):
            receive(session)
    assert time.monotonic() - started < 20
    session.cancel(ValueError("too late"))
    with pytest.raises(KeyError):
        session.exchanges_of(0)


def test_sessions_and_servers_can_be_closed_twice(serve: Serve) -> None:
    service = serve(1, shards=2)
    (session,) = service.sessions()
    for _ in range(2):
        session.close()
    with pytest.raises(SyncDistError, match="closed"):
        receive(session)
    service.until(lambda: not any(server.job.in_progress for server in service.servers))
    for _ in range(2):
        service.close()


def test_every_message_of_a_service_has_a_handler(serve: Serve) -> None:
    bodies = {field.name for field in pb.ToWorker.DESCRIPTOR.oneofs_by_name["body"].fields}
    assert serve(1).session(0)._handlers.keys() == bodies - {"notice"}
