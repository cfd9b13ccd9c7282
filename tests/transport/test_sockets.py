"""Streams that go on on plain sockets: who is let in, what is refused, what arrives."""

import contextlib
import functools
import os
import queue
import resource
import socket
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tf_syncdist.propagation.queue import Urgency
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection import connection
from tf_syncdist.transport.connection.bandwidth_limit import Limiter
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.transport.wire import message_socket, messages
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials
from tf_syncdist.transport.wire.message_socket import DIRECTIONS, KEY_BYTES, MessageSocket
from tf_syncdist.transport.wire.messages import Parts
from tf_syncdist.transport.wire.socket_port import STRANGER, SocketPort

Serve = Callable[..., object]
ELEMENTS = 300_000
WAY = plan([TensorSpec("float32", (ELEMENTS,))], 2**18, 1)
CERTIFICATES = Path(__file__).parents[1] / "certificates"
TLS = Credentials(*(str(CERTIFICATES / name) for name in ("task.pem", "task.key", "ca.pem")))


def do_round(session: Session, run: int) -> np.ndarray:
    """Sums what every worker gives, which is its number and the run's."""
    mine = np.full(ELEMENTS, session.config.worker + run, "f4")
    result = np.empty(ELEMENTS, "f4")
    session.send(run, 0, WAY, [mine])
    assert session.receive(run, 0, WAY, [result]) is not None
    session.finish(pb.StepFinished(step=run, all_reduces=1, outcome=pb.CONTRIBUTED))
    return result


def do_rounds(service: object, sessions: list[Session], count: int) -> None:
    """Lets all workers do some rounds, and checks the sums."""
    for run in range(count):
        results = service.together(*(functools.partial(do_round, s, run) for s in sessions))
        assert all((r == 1 + 2 * run).all() for r in results)


def is_on_socket(session: Session) -> bool:
    return session.connections[0]._sockets is not None


@pytest.mark.parametrize("credentials", [Credentials(), TLS], ids=["plain", "tls"])
@pytest.mark.parametrize("transport", ["tcp", "grpc"])
def test_all_get_the_same_sum(serve: Serve, transport: str, credentials: Credentials) -> None:
    service = serve(2, transport=transport, credentials=credentials)
    # The service's and the workers' are the same here.
    sessions = [service.session(w, credentials=credentials) for w in range(2)]
    do_rounds(service, sessions, 3)
    assert any(map(is_on_socket, sessions)) == (transport == "tcp")


@pytest.mark.parametrize("there", ["nobody", "somebody who is silent", "another aggregator"])
def test_where_the_port_cannot_be_reached_values_go_over_grpc(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, there: str
) -> None:
    """As behind a firewall that lets only the port through that the cluster names."""
    monkeypatch.setattr(connection, "_SOCKET_SECONDS", 1.0)
    service = serve(2, transport="tcp")
    other = socket.create_server(("127.0.0.1", 0))
    service.servers[0].sockets.port = other.getsockname()[1]
    if there == "nobody":
        other.close()
    elif there == "another aggregator":

        def answer() -> None:
            with contextlib.suppress(OSError):
                while True:
                    other.accept()[0].sendall(b"HTTP/1.1 400 Bad Request")

        threading.Thread(target=answer, daemon=True).start()
    sessions = service.sessions()
    do_rounds(service, sessions, 2)
    assert all("cannot be reached" in " ".join(n) for n in service.notices)
    assert [len(n) for n in service.notices] == [1, 1] and not any(map(is_on_socket, sessions))
    other.close()


@pytest.mark.parametrize("first", [b"", b"GET / HTTP/1.1\r\n\r\n", bytes(KEY_BYTES) + b"u"])
def test_a_stranger_is_counted_and_the_job_goes_on(serve: Serve, first: bytes) -> None:
    service = serve(2, transport="tcp")
    sessions = service.sessions()
    (server,) = service.servers
    with socket.create_connection(("127.0.0.1", server.sockets.port)) as stranger:
        stranger.sendall(first)
        stranger.shutdown(socket.SHUT_WR)
        assert stranger.recv(1) == b""
    service.until(lambda: server.refusals.counts().get(STRANGER) == 1)
    do_rounds(service, sessions, 1)


@pytest.mark.parametrize(
    "lie",
    [
        struct.pack("<IQ", 10, 2**62),
        struct.pack("<IQ", 2**32 - 1, 0),
        struct.pack("<IQ", 4, 0) + b"\xff\xff\xff\xff",
    ],
    ids=["payload", "header", "no message"],
)
@pytest.mark.usefixtures("one_connection")
def test_who_lies_about_sizes_is_refused_and_others_go_on(serve: Serve, lie: bytes) -> None:
    service = serve(2, b=1, transport="tcp")
    honest, liar = service.sessions()
    up, _ = liar.connections[0]._sockets
    service.until(lambda: service.servers[0].job._streams.keys() == {0, 1})
    up._socket.sendall(lie)
    refusals = service.servers[0].refusals
    service.until(lambda: "message that no correct worker sends" in refusals.counts())
    assert (do_round(honest, 0) == 0).all()


def pair(credentials: Credentials = NO_CREDENTIALS) -> tuple[MessageSocket, MessageSocket]:
    """Two ends of a connection."""
    port = SocketPort("127.0.0.1", credentials.tls_context(serves=True), Refusals(print))
    come: queue.SimpleQueue[MessageSocket] = queue.SimpleQueue()
    greeting = bytes(KEY_BYTES) + b"t"
    port.serve(greeting, come.put)
    tls = credentials.tls_context(serves=False)
    one = MessageSocket.connect("127.0.0.1", port.port, greeting, tls, 30.0)
    other = come.get(timeout=30)
    port.close()
    return one, other


def test_a_moment_in_which_no_file_can_be_opened_does_not_close_the_port() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    port = SocketPort("127.0.0.1", None, Refusals(print))
    come: queue.SimpleQueue[tuple[MessageSocket, ...]] = queue.SimpleQueue()
    key = port.expect(lambda *both: come.put(both))
    with contextlib.ExitStack() as opened:
        first, *others = (opened.enter_context(socket.socket()) for _ in DIRECTIONS)
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (others[-1].fileno() + 10, limits[1]))
            with contextlib.suppress(OSError):
                while True:
                    opened.enter_context(open(os.devnull))
            # The system has a number for this one already, and none for the next.
            first.connect(("127.0.0.1", port.port))
            first.sendall(key + DIRECTIONS[0])
            time.sleep(0.3)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for one, direction in zip(others, DIRECTIONS[1:], strict=True):
            one.connect(("127.0.0.1", port.port))
            one.sendall(key + direction)
        for one in come.get(timeout=30):
            one.close()
    port.close()


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, TLS], ids=["plain", "tls"])
def test_messages_of_all_sizes_arrive_as_they_were_sent(credentials: Credentials) -> None:
    ours, theirs = pair(credentials)
    rng = np.random.default_rng(0)
    sizes = [0, 1, 100, 2**16 - 40, 2**16, 2**16 + 1, 3 * 2**20, 5, *rng.integers(0, 2**17, 40)]
    payloads = [rng.bytes(int(size)) for size in sizes]
    header = pb.ToAggregator(collective_part=pb.CollectivePart(step=7))

    def send() -> None:
        for number, payload in enumerate(payloads):
            if number % 2:
                ours.send(messages.encode(header, payload))
            else:
                cuts = (0, len(payload) // 3, len(payload))
                pieces = [memoryview(payload)[a:b] for a, b in zip(cuts, cuts[1:], strict=False)]
                ours.send(Parts(header, pieces))
        ours.end()

    sender = threading.Thread(target=send)
    sender.start()
    for payload in payloads:
        found, data = messages.decode(pb.ToAggregator, theirs.receive())
        assert found == header and bytes(data) == payload
    assert theirs.receive() is None
    sender.join(30)
    ours.close()
    theirs.close()


def test_a_small_message_may_have_more_pieces_than_the_system_takes_at_once() -> None:
    """As the values of a small model with many variables."""
    ours, theirs = pair()
    pieces = [memoryview(b"%04d" % number) for number in range(1100)]
    assert not ours.send_now(Parts(pb.ToAggregator(collective_part=pb.CollectivePart()), pieces))
    ours.send()
    _, data = messages.decode(pb.ToAggregator, theirs.receive())
    assert bytes(data) == b"".join(pieces)
    ours.close()
    theirs.close()


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, TLS], ids=["plain", "tls"])
def test_nothing_overtakes_the_rest_of_a_message(
    credentials: Credentials,
) -> None:
    """The system takes a part, and then other threads have something that is more urgent."""
    ours, theirs = pair(credentials)
    for one, option in ((theirs, socket.SO_RCVBUF), (ours, socket.SO_SNDBUF)):
        one._plain.setsockopt(socket.SOL_SOCKET, option, 2**14)
    config = SessionConfig(("127.0.0.1:1",), 0, 1, "", credit_bytes=2**20)
    limiters = (Limiter(0), Limiter(0))
    link = connection.Connection("", None, config, threading.Condition(), limiters, *[None] * 4)
    link._sockets = (ours, ours)
    link._has_chosen.set()
    header = pb.ToAggregator(collective_part=pb.CollectivePart())
    gradient, ahead, small, part = (
        messages.encode(header, c * 130_000) for c in (b"g", b"a", b"s", b"p")
    )
    link.send(gradient)
    assert link.is_sending
    over_grpc: list[bytes] = []
    link.send_ahead(ahead)
    link.send_slice(connection.SliceMessage(lambda: part, Urgency(0, 0, 0), len(part), ""))
    link.send(small)
    sender = threading.Thread(target=lambda: over_grpc.extend(link._messages()), daemon=True)
    sender.start()
    assert bytes(theirs.receive()) == gradient
    assert {bytes(theirs.receive()) for _ in range(3)} == {ahead, small, part}
    # What is left leaves also if nothing comes after it.
    link.send(gradient)
    assert bytes(theirs.receive()) == gradient
    # A postponed message precedes a large slice, even one that is no longer needed.
    large = messages.encode(header, bytes(2**18))
    for is_vain in (True, False):
        link.postpone(small, is_awaited=False)
        link.send(connection.SliceMessage(large, Urgency(0, 0, 0), 0, "", lambda v=is_vain: v))
    assert [bytes(theirs.receive()) for _ in range(3)] == [small, small, large]
    link._put(link._in_order, None)
    sender.join(30)
    assert theirs.receive() is None and over_grpc == [b""]


def test_a_peer_that_stops_in_the_middle_of_a_message_is_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(message_socket, "STALL_SECONDS", 1)
    ours, theirs = pair()
    ours._socket.sendall(struct.pack("<IQ", 3, 2**20) + bytes(1000))
    with pytest.raises(TimeoutError, match="did not arrive within 1 s"):
        theirs.receive()
    ours.close()
    theirs.close()
