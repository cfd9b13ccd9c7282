"""What one worker, or a stranger, may take of the service: floods are refused, others go on."""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

import grpc
import numpy as np
import pytest

from tf_syncdist.aggregation.rounds.rounds import Outcome
from tf_syncdist.aggregation.workers.limits import Limits
from tf_syncdist.aggregation.workers.outbox import Refused
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.wire import messages as wire
from tf_syncdist.transport.wire.grpc_options import channel_options
from tf_syncdist.transport.wire.shared_segment import host_id

from .hostile import at_most, hello, joined, said

Serve = Callable[..., object]
WAY = plan([TensorSpec("float32", (4,))], 100, 1)
FOUR = np.ones(4, "<f4").tobytes()
MEGABYTE = np.ones(2**18, "<f4").tobytes()
MANY = 400_000


def part(run: int = 0, exchange: int = 0, number: int = 0, **changes: object) -> pb.Contribution:
    """A contribution to one slice."""
    good = {"num_slices": 2**32 - 1, "dtype": pb.FLOAT32, "elements": 4}
    return pb.Contribution(step=run, all_reduce=exchange, slice=number, **{**good, **changes})


def specs(count: int) -> list[pb.VariableSpec]:
    return [pb.VariableSpec(name=f"v{i}", dtype="float32", shape=[4]) for i in range(count)]


def manifest(run: int, count: int = 1) -> bytes:
    return said(manifest=pb.Manifest(step=run, variables=specs(count)))


def chunk(run: int, **changes: object) -> pb.StateChunk:
    return pb.StateChunk(**{"step": run, "num_variables": 2, "total": 2**50, **changes})


# For each: what is sent one after the other by worker 0 of 2, at most how much of it is taken, and
# what the refusal names.
FLOODS: dict[str, tuple[Callable[[int], bytes], int, str]] = {
    "values": (
        lambda i: said(MEGABYTE, contribution=part(number=i, elements=2**18)),
        15,
        "bytes from a worker in a round",
    ),
    "empty slices": (
        lambda i: said(contribution=part(number=i, elements=0)),
        2**12,
        "bytes from a worker in a round",
    ),
    "exchanges": (
        lambda i: said(FOUR, contribution=part(exchange=i)),
        2**12,
        "bytes from a worker in a round",
    ),
    "claimed tables": (
        lambda i: said(contribution=part(number=i, elements=2**62, row_elements=2**20)),
        2**12,
        "bytes from a worker in a round",
    ),
    "ends of input": (lambda i: said(enter_pass=pb.EnterPass(end=i + 1)), 256, "by step 256"),
    "far end of input": (lambda i: said(enter_pass=pb.EnterPass(end=2**60)), 0, "end=11529215"),
    "wishes to stop": (
        lambda i: said(stop_request=pb.StopRequest(fit=i)),
        16,
        "at most 16 `fit` calls",
    ),
    "segment offers": (
        lambda i: said(segment=pb.Segment(id=i, pid=1, fd=1, size=1)),
        1024,
        "at most 1024 `segment` messages",
    ),
    "goodbyes": (
        lambda i: said(goodbye=pb.Goodbye(reason=pb.PREEMPTED)),
        16,
        "at most 16 `goodbye` messages",
    ),
    "collectives": (
        lambda i: said(collective_part=Collective("metrics").at(0, i).header()),
        4,
        "at most 4 collectives pending",
    ),
    "manifests": (lambda i: manifest(i, 10_000), 4, "at most 4 variable synchronization requests"),
    "variables before the start": (
        lambda i: said(MEGABYTE, state_chunk=chunk(0)) if i else manifest(0),
        1,
        "only after all workers have reported",
    ),
    "pieces of nothing": (
        lambda i: said(state_chunk=chunk(i)),
        0,
        "only after all workers have reported",
    ),
    "runs without exchange": (
        lambda i: said(step_finished=pb.StepFinished(step=i, outcome=Outcome.CONTRIBUTED)),
        2**10,
        "steps without an all-reduce",
    ),
    "used results": (
        lambda i: said(step_finished=pb.StepFinished(step=i, reads=range(65))),
        0,
        "keep the results of at most 64 steps",
    ),
    "passes": (lambda i: said(enter_pass=pb.EnterPass(input_pass=i)), MANY, ""),
    "late": (lambda i: said(late=pb.LateContribution()), MANY, ""),
    "one end of input": (lambda i: said(enter_pass=pb.EnterPass(end=1)), MANY, ""),
}


@pytest.mark.parametrize("name", FLOODS)
def test_a_flood_is_refused_before_it_fills_the_memory(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tf_syncdist.aggregation.workers.limits._EMPTY_RUNS", 2**10)
    make, most, why = FLOODS[name]
    host = host_id() if name == "segment offers" else ""
    both = (hello(w, 2, 0, host=host) for w in range(2))
    job, outboxes = joined(*both, worker_bytes=2**24)
    refusal, taken = None, 0
    with at_most(2**26, seconds=100):
        for taken in range(min(most + 10, 5000 if most == MANY else MANY)):  # noqa: B007
            try:
                job.handle(0, make(taken))
            except Refused as e:
                refusal = e
                break
            for outbox in outboxes:
                # Workers read what they are told.
                while outbox._messages.qsize():  # noqa: SLF001
                    outbox._messages.get()  # noqa: SLF001
        job.tick()
    if most == MANY:
        assert refusal is None
        return
    assert refusal is not None and why in refusal.details
    assert refusal.reason and refusal.code in (
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
    )
    assert taken <= most
    job.lost(0, "it was refused")
    assert not job.done.is_set(), "worker 1 goes on"


def test_requests_for_states_do_not_pile_up() -> None:
    job, _ = joined(*(hello(worker, 2, 1) for worker in range(2)))
    job.handle(0, said(FOUR, contribution=part(num_slices=1)))
    finished = pb.StepFinished(all_reduces=1, outcome=Outcome.CONTRIBUTED)
    job.handle(0, said(step_finished=finished))
    ask = said(state_request=pb.StateRequest())
    for _ in range(16):
        job.handle(1, ask)
    with pytest.raises(Refused, match="at most 16 variable synchronization requests"):
        job.handle(1, ask)
    job.lost(0, "it is gone")


# Streams.


@contextlib.contextmanager
def channels_to(address: str, count: int) -> Iterator[list[grpc.Channel]]:
    """Opens channels, each with a connection of its own."""
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(grpc.insecure_channel(address, channel_options()))
            for _ in range(count)
        ]


def end(call: grpc.Call) -> grpc.StatusCode:
    """Reads a stream to its end and returns the status."""
    with contextlib.suppress(grpc.RpcError):
        for _ in call:
            pass
    return call.code()


def hello_of(service: object, worker: int, b: int = 0) -> bytes:
    """The first message of a worker that believes what the service's sessions do."""
    same = {n: getattr(service.config, n) for n in ("history_rounds", "history_bytes")}
    body = hello(worker, service.config.num_workers, b, **same)
    return wire.encode(pb.ToAggregator(hello=body))


def hang(over: threading.Event, *first: bytes) -> Iterator[bytes]:
    """Sends something, and then neither more nor an end."""
    yield from first
    over.wait(30)


def test_streams_that_say_nothing_are_ended_and_few(serve: Serve) -> None:
    limits = Limits(hello_seconds=60, waiting_streams=6, waiting_streams_per_peer=4)
    service = serve(1, limits=limits)
    (server,), over = service.servers, threading.Event()
    with channels_to(service.config.addresses[0], 3) as channels:

        def six() -> list[grpc.Call]:
            trains = [channels[i % 3].stream_stream(wire.TRAIN) for i in range(6)]
            return [train(hang(over), timeout=60) for train in trains]

        silent = six()
        for call in silent:
            # The server sends it once the stream counts toward the limit.
            assert call.initial_metadata()
        assert [end(call) for call in six()] == [grpc.StatusCode.RESOURCE_EXHAUSTED] * 6
        for call in silent:
            call.cancel()
        service.until(lambda: not server.streams)
        # Who is slow to say Hello would be refused, too.
        server.limits = limits._replace(hello_seconds=1.5)
        assert [end(call) for call in six()] == [grpc.StatusCode.DEADLINE_EXCEEDED] * 6
        server.limits = limits
    over.set()
    refused = server.refusals.counts()
    assert refused == {"stream without Hello in time": 6, "stream too many": 6}
    session = service.session(0)
    session.send(0, 0, WAY, [np.ones(4, "f4")])
    assert session.receive(0, 0, WAY, [np.empty(4, "f4")]) == (1, 1)
    session.close()
    service.until(lambda: not any(t.name == "tf_syncdist_reader" for t in threading.enumerate()))


def test_a_worker_that_reads_nothing_is_given_up(serve: Serve) -> None:
    """What others gather is sent to it, of which gRPC takes some bytes; others go on."""
    service = serve(2, b=1, limits=Limits(worker_bytes=2**24), transport="grpc")
    over = threading.Event()
    first = hello_of(service, 1, b=1)
    with channels_to(service.config.addresses[0], 1) as (channel,):
        call = channel.stream_stream(wire.TRAIN)(hang(over, first), timeout=60)
        service.until(lambda: any("worker 1 joined" in e for e in service.events))
        session = service.session(0)
        for serial in range(12):
            metrics, terms = (
                Collective("metrics").at(0, serial),
                [(Combination.SUM, np.ones(2**19))],
            )
            assert session.collectives.reduce(metrics, terms).workers == [0]
        service.until(lambda: any("worker 1 disconnected" in e for e in service.events))
        assert service.servers[0].refusals.counts() == {"worker that does not read": 1}
        session.send(0, 0, WAY, [np.ones(4, "f4")])
        assert session.receive(0, 0, WAY, [np.empty(4, "f4")]) == (1, 1)
        assert end(call) == grpc.StatusCode.CANCELLED
    over.set()


def test_a_connection_without_a_greeting_is_closed(serve: Serve) -> None:
    host, port = serve(1).config.addresses[0].split(":")
    with contextlib.ExitStack() as stack:
        clients = []
        # One is silent, one stops in the middle of its greeting.
        for first in (b"", b"PRI * HTTP/2.0"):
            client = socket.create_connection((host, int(port)), timeout=25)
            clients.append(stack.enter_context(client))
            client.sendall(first)
        for client in clients:
            while client.recv(4096):
                pass
