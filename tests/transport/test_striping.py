"""Streams on several connections: order, faults of one connection, authentication and limits."""

import concurrent.futures
import contextlib
import itertools
import re
import select
import socket
import ssl
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from tf_syncdist.aggregation.workers.limits import Limits
from tf_syncdist.propagation.queue import Urgency
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.bandwidth_limit import Limiter
from tf_syncdist.transport.connection.connection import Connection, SliceMessage
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.transport.wire import (
    connection_count,
    helper_threads,
    message_socket,
    messages,
    packing,
    window_keeper,
)
from tf_syncdist.transport.wire.connection_count import MAX_CONNECTIONS, MAX_FURTHER_CONNECTIONS
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials
from tf_syncdist.transport.wire.helper_threads import VARIABLE, fixed_connections
from tf_syncdist.transport.wire.message_socket import KEY_BYTES, MessageSocket
from tf_syncdist.transport.wire.socket_port import STRANGER
from tf_syncdist.transport.wire.striped_receiver import StripedReceiver
from tf_syncdist.transport.wire.striped_sender import StripedSender
from tf_syncdist.transport.wire.striped_socket import FILLER, HEADER

from ..hosts import DEVICE, Hosts, why_not
from .conftest import Service, Worker
from .steps import train
from .test_lost_hosts import Job
from .test_sockets import TLS, do_round, do_rounds, pair

Serve = Callable[..., Service]
PART = pb.ToAggregator(collective_part=pb.CollectivePart(step=7))


class Stream(contextlib.AbstractContextManager):
    """Both ends of a striped stream."""

    def __init__(self, count: int, credentials: Credentials = NO_CREDENTIALS) -> None:
        self._credentials = credentials
        self.added: list[MessageSocket] = []
        ours, theirs = pair(credentials)
        self.sender, self.receiver = StripedSender(ours), StripedReceiver(theirs)
        for _ in range(count - 1):
            self.add()

    def __exit__(self, *_: object) -> None:
        self.sender.close()
        self.receiver.close()

    def add(self) -> None:
        ours, theirs = pair(self._credentials)
        self.added += [ours, theirs]
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            accepted = pool.submit(self.receiver.add, theirs, is_server=True)
            self.sender.add(ours, is_server=False)
            accepted.result()


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, TLS], ids=["plain", "tls"])
def test_messages_arrive_in_order_while_connections_are_added(credentials: Credentials) -> None:
    rng = np.random.default_rng(0)
    sizes = [0, 1, 2**15, 3 * 2**20, 5, *rng.integers(0, 2**17, 150), 2**21]
    frames = [messages.encode(PART, rng.bytes(int(size))) for size in sizes]
    with Stream(1, credentials) as stream:

        def send() -> None:
            for number, frame in enumerate(frames):
                if number in (2, 3, 40):
                    stream.add()
                if number % 5 and len(frame) < 2**17:
                    stream.sender.send_now(frame)
                else:
                    stream.sender.send(frame)
            stream.sender.end()

        _, received = Service.together(send, lambda: [*iter(stream.receiver.receive, None)])
        assert [bytes(frame) for frame in received] == frames
        assert len(stream.sender) == len(stream.receiver) == 4


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, TLS], ids=["plain", "tls"])
def test_fillers_keep_connections_busy_for_a_limited_time(
    credentials: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_count, "_FAR_SECONDS", 0.0)
    monkeypatch.setattr(connection_count, "_LARGE_WINDOW_BYTES", 0)
    frame = messages.encode(PART, bytes(range(256)) * 2**12)
    with Stream(3, credentials) as stream:

        def transfer() -> None:
            _, received = Service.together(
                lambda: stream.sender.send(frame), stream.receiver.receive
            )
            assert bytes(received) == frame

        for _ in range(2):
            transfer()
            Service.until(lambda: all(one.wait(0) for one in stream.receiver._connections))
            assert not stream.receiver.wait(0)
        monkeypatch.setattr(window_keeper, "_MAX_PAUSE_SECONDS", 0.0)
        transfer()
        Service.until(lambda: not stream.sender._keeper._thread.is_alive())
        stream.sender.end()
        assert stream.receiver.receive() is None


def test_a_chunk_that_arrives_together_with_fillers_is_received() -> None:
    frame = messages.encode(PART, b"x")
    with Stream(2) as stream:
        chunks = (HEADER.pack(number, len(frame), 0, False) + frame + FILLER for number in range(2))
        stream.sender._connections[1].send(2 * FILLER + b"".join(chunks))
        for _ in range(2):
            assert stream.receiver.wait(30) and bytes(stream.receiver.receive()) == frame
        assert not stream.receiver.wait(0)


def test_what_full_connections_do_not_take_is_sent_later() -> None:
    frames = (messages.encode(PART, bytes([n % 256]) * 100_000) for n in itertools.count())
    with Stream(3, TLS) as stream:
        sent = [next(frames)]
        while stream.sender.send_now(sent[-1]):
            sent.append(next(frames))
        sent.append(next(frames))
        assert not stream.sender.send_now(sent[-1])
        _, received = Service.together(
            stream.sender.send, lambda: [bytes(stream.receiver.receive()) for _ in sent]
        )
        assert received == sent


@pytest.mark.parametrize(
    "chunks, error",
    [
        ([HEADER.pack(1, 1, 0, False) + b"x", b""], ConnectionResetError),
        ([HEADER.pack(1, 1, 0, False) + b"x"] * 2, messages.WireError),
        ([HEADER.pack(1, 0, 0, False), b""], messages.WireError),
        ([HEADER.pack(0, 100, 0, False) + b"x", b""], ConnectionResetError),
    ],
    ids=["missing", "repeated", "empty", "truncated"],
)
def test_a_wrong_chunk_is_an_error(chunks: list[bytes], error: type[Exception]) -> None:
    with Stream(2) as stream:
        for connected, chunk in zip(stream.sender._connections, chunks, strict=True):
            connected.send(chunk)
        stream.sender.end()
        with pytest.raises(error):
            stream.receiver.receive()


def test_an_urgent_slice_overtakes_all_but_what_is_in_flight() -> None:
    config = SessionConfig(("127.0.0.1:1",), 0, 1, "", credit_bytes=2**30)
    link = Connection("", None, config, threading.Condition(), (Limiter(0),) * 2, *[None] * 4)
    late, urgent = (messages.encode(PART, letter * 2**16) for letter in (b"l", b"u"))
    with Stream(4) as stream:
        # The path holds 512 KiB, while the send buffers would take all 16 MiB.
        for connected in stream.receiver._connections:
            connected._plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**16)
        link._sockets = (stream.sender, stream.receiver)
        link._has_chosen.set()
        for _ in range(256):
            link.send_slice(SliceMessage(late, Urgency(0, 0, 9), len(late), ""))
        threading.Thread(target=lambda: [*link._messages()], daemon=True).start()
        for _ in range(64):
            assert bytes(stream.receiver.receive()) == late
        descriptors = [connected.fileno() for connected in stream.sender._connections]
        Service.until(lambda: len(select.select([], descriptors, [], 0)[1]) < 4)
        link.send_slice(SliceMessage(urgent, Urgency(0, 0, 0), len(urgent), ""))
        received = [bytes(stream.receiver.receive()) for _ in range(193)]
        assert received.index(urgent) <= 20
        link._put(link._in_order, None)
        assert stream.receiver.receive() is None


def test_a_process_and_a_stream_have_limits_that_closing_frees() -> None:
    with contextlib.ExitStack() as stack:
        full = stack.enter_context(Stream(MAX_CONNECTIONS))
        with pytest.raises(ConnectionRefusedError):
            full.add()
        # Both ends count, because they are in one process.
        stack.enter_context(Stream(MAX_CONNECTIONS))
        last = stack.enter_context(
            Stream(1 + MAX_FURTHER_CONNECTIONS // 2 - 2 * (len(full.sender) - 1))
        )
        with pytest.raises(ConnectionRefusedError, match="limit of connections"):
            last.add()
        last.sender.send(messages.encode(PART))
        assert bytes(last.receiver.receive()) == messages.encode(PART)
        full.__exit__()
        last.add()
    assert all(connected._plain.fileno() < 0 for connected in (*full.added, *last.added))


class Middlebox:
    """Forwards a data port. It can refuse new connections, and break one in the middle of data.

    Attributes:
        fault: "reset" or "stall", and the local address of the worker's connection that gets it.
    """

    def __init__(self, target_port: int) -> None:
        self._target = ("127.0.0.1", target_port)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.fault: tuple[str, object] = ("", None)
        self.has_struck = False
        self._sockets = [self.listener]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        for one in self._sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, address = self.listener.accept()
                server = socket.create_connection(self._target)
                self._sockets += [client, server]
                threading.Thread(
                    target=self._forward, args=(client, server, address), daemon=True
                ).start()

    def _forward(self, client: socket.socket, server: socket.socket, address: object) -> None:
        with contextlib.suppress(OSError, ValueError):
            while True:
                source = select.select([client, server], [], [])[0][0]
                if not (data := source.recv(2**16)):
                    break
                kind, victim = self.fault
                if victim == address and len(data) > 1000:
                    self.has_struck = True
                    if kind == "reset":
                        # Only the worker learns of it.
                        client.setsockopt(
                            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                        )
                        client.close()
                    return
                (server if source is client else client).sendall(data)
        client.close()
        server.close()


@pytest.fixture
def behind_middlebox(serve: Serve) -> Iterator[tuple[Service, Middlebox]]:
    service = serve(2, transport="tcp", credentials=TLS)
    service.config = service.config._replace(credentials=TLS)
    port = service.servers[0].sockets
    with contextlib.closing(Middlebox(port.port)) as box:
        port.port = box.listener.getsockname()[1]
        yield service, box
        service.close()


def counts(session: Session) -> list[int]:
    return [len(one) for one in session.connections[0]._sockets]


@pytest.mark.parametrize(
    "kind, direction, count",
    [*itertools.product(["reset", "stall"], [0, 1], [3]), ("reset", 1, 1)],
)
def test_a_fault_of_one_connection_during_a_step_leaves_equal_weights(
    behind_middlebox: tuple[Service, Middlebox],
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    direction: int,
    count: int,
) -> None:
    monkeypatch.setenv(VARIABLE, str(count))
    monkeypatch.setattr(message_socket, "STALL_SECONDS", 2)
    service, box = behind_middlebox
    workers = [Worker(session, (2**18,), 2**18) for session in service.sessions()]
    session = workers[1].session
    before = train(workers)
    broken = session.connections[0]
    victim = broken._sockets[direction]
    if count > 1:
        service.until(lambda: counts(session) == [count, count])
        victim = victim._connections[1]
    box.fault = kind, victim._plain.getsockname()
    outcomes = [train(workers) for _ in range(3)]
    assert box.has_struck and session.connections[0] is not broken
    assert all(first.weights == second.weights for first, second in outcomes)
    assert len({step[0].weights for step in (before, *outcomes)}) == 4
    if count > 1:
        service.until(lambda: train(workers) and counts(session) == [count, count])


@pytest.mark.parametrize("refuser", ["firewall", "aggregator with few files"])
def test_a_stream_continues_with_one_connection_if_others_are_refused(
    behind_middlebox: tuple[Service, Middlebox], monkeypatch: pytest.MonkeyPatch, refuser: str
) -> None:
    monkeypatch.setenv(VARIABLE, "4")
    service, box = behind_middlebox
    if refuser != "firewall":
        service.servers[0].limits = Limits(open_files=100)
    sessions = service.sessions()
    if refuser == "firewall":
        box.listener.shutdown(socket.SHUT_RDWR)
    first = [session.connections[0] for session in sessions]
    do_rounds(service, sessions, 2)
    service.until(lambda: all(t.name != "tf_syncdist_connect" for t in threading.enumerate()))
    assert all(
        (sums == 5).all()
        for sums in service.together(*(lambda s=s: do_round(s, 2) for s in sessions))
    )
    assert [session.connections[0] for session in sessions] == first
    assert [counts(session) for session in sessions] == [[1, 1]] * 2
    for (notice,) in service.notices:
        assert "could not open a further connection" in notice


def test_every_connection_needs_tls_and_the_key_of_a_live_stream(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "3")
    service = serve(2, transport="tcp", credentials=TLS)
    sessions = [service.session(worker, credentials=TLS) for worker in range(2)]
    do_rounds(service, sessions, 1)
    service.until(lambda: counts(sessions[1]) == [3, 3])
    stream, (server,) = sessions[1].connections[0], service.servers
    for connected in (one for striped in stream._sockets for one in striped._connections):
        assert connected._plain.cipher() and connected._plain.getpeercert()

    def is_accepted(key: bytes, tls: ssl.SSLContext | None) -> bool:
        with contextlib.suppress(OSError):
            made = MessageSocket.connect("127.0.0.1", server.sockets.port, key + b"D", tls, 30)
            with contextlib.closing(made):
                made.await_let_in(30)
            return True
        return False

    key, tls = stream._key[:KEY_BYTES], TLS.tls_context(serves=False)
    anonymous = ssl.create_default_context(cafile=TLS.tls_ca)
    assert is_accepted(key, tls)
    assert not any(
        (is_accepted(bytes(KEY_BYTES), tls), is_accepted(key, None), is_accepted(key, anonymous))
    )
    service.until(lambda: server.refusals.counts().get(STRANGER) == 3)
    service.together(*(session.close for session in sessions))
    service.until(lambda: not is_accepted(key, tls) and server.refusals.counts()[STRANGER] > 3)


def test_a_number_beyond_the_share_of_a_stream_is_reduced_with_one_warning(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "16")
    service = serve(1, shards=4, transport="tcp")
    (session,) = service.sessions()
    layout = plan([TensorSpec("float32", (2**16,))], 2**18, 4)
    session.send(0, 0, layout, [np.ones(2**16, "f4")])
    service.until(lambda: counts(session) == [9, 9])
    (notice,) = service.notices[0]
    assert f"uses 9 connection(s) per direction and shard instead of {VARIABLE}=16" in notice


@pytest.mark.parametrize("text", ["0", "17", "-1", "2.5", "many"])
def test_an_invalid_number_is_refused(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv(VARIABLE, text)
    with pytest.raises(ValueError, match=f"from 1 to 16. Received: {VARIABLE}='{text}'"):
        fixed_connections()


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, TLS], ids=["plain", "tls"])
def test_the_chunks_of_a_large_message_are_written_and_read_on_several_threads(
    credentials: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = {"send": set(), "read_into": set()}

    def record(name: str, method: Callable) -> None:
        def recorded(*arguments):
            if threading.current_thread().name.startswith("tf_syncdist_"):
                threads[name].add(threading.current_thread())
            return method(*arguments)

        monkeypatch.setattr(MessageSocket, name, recorded)

    rng = np.random.default_rng(0)
    large = [messages.encode(PART, rng.bytes(size)) for size in (2**19, 2**20 + 1, 3 * 2**20)]
    small = messages.encode(PART, b"x")
    # One write may hold several messages, which then end within chunks.
    writes = [[large[2]], [small, large[1]], large, [large[0], small], [small], [large[2]]]
    with Stream(4, credentials) as stream:
        for name in threads:
            record(name, getattr(MessageSocket, name))

        def send() -> None:
            for frames in writes:
                stream.sender.send(*frames)
            stream.sender.end()

        _, received = Service.together(send, lambda: [*iter(stream.receiver.receive, None)])
    assert [bytes(frame) for frame in received] == [*itertools.chain(*writes)]
    assert [len(found) for found in threads.values()] == [4, 4]
    Service.until(lambda: not any(one.is_alive() for one in set.union(*threads.values())))


def test_a_chunk_that_breaks_off_ends_the_reads_of_the_others() -> None:
    frame = messages.encode(PART, bytes(60_000))
    with Stream(2) as stream:
        stalled, broken = stream.sender._connections
        stalled.send(HEADER.pack(0, 40_000, 0, True), frame[:30_000])
        broken.send(HEADER.pack(1, len(frame) - 40_000, 0, False), b"x")
        broken.end()
        with pytest.raises(ConnectionResetError, match="middle of a message"):
            stream.receiver.receive()
        assert stream.receiver.is_closed


def test_several_threads_copy_a_slice_exactly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, "3")
    rng = np.random.default_rng(0)
    buffers = [rng.integers(256, size=n, dtype=np.uint8) for n in (5, 0, 2**20 + 3, 64, 2**20, 1)]
    data = np.zeros(sum(map(len, buffers)), np.uint8)
    packing.copy(list(zip(packing.divided_like(data, buffers), buffers, strict=True)))
    assert data.tobytes() == b"".join(buffers)


def test_a_fast_link_gets_more_connections_if_the_hosts_have_spare_cores(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(helper_threads, "_cores", lambda: 12)
    monkeypatch.setattr(connection_count, "_JUDGED_BYTES", 2**20)
    monkeypatch.setattr(connection_count, "_FAST_BYTES_PER_SECOND", 0)
    service = serve(2, transport="tcp")
    workers = [Worker(session, (2**18,), 2**20) for session in service.sessions()]
    service.until(lambda: train(workers) and counts(workers[0].session) == [3, 3])
    for _ in range(2):
        first, second = train(workers)
        assert first.weights == second.weights


def test_nearby_hosts_without_spare_cores_keep_one_connection(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(helper_threads, "_cores", lambda: 4)
    service = serve(2, transport="tcp")
    sessions = service.sessions()
    do_rounds(service, sessions, 2)
    assert all(isinstance(one, MessageSocket) for one in sessions[0].connections[0]._sockets)


@pytest.mark.timeout(200)
def test_both_directions_of_a_long_link_get_more_connections(tmp_path: Path) -> None:
    if reason := why_not():
        pytest.skip(reason)
    with Hosts(2, apart=False, rtt_ms=100) as hosts:

        def run_on(host: int, *command: str) -> str:
            return subprocess.check_output([*hosts.prefix(host), *command], text=True, timeout=30)

        for host in range(2):
            run_on(host, "sysctl", "-w", "net.ipv4.tcp_wmem=4096 16384 262144")
        running = Job(hosts, tmp_path, b=0, detection_seconds=30.0, elements=2**16)

        def bulk_senders(host: int) -> int:
            peer = hosts.addresses[1 - host]
            text = run_on(host, "ss", "-tin", "dst", peer)
            return len(re.findall(r"bytes_sent:\d{6}", text))

        # Each host sends gradients as a worker, and results as an aggregator.
        for rounds in range(1, 30):
            running.allow(rounds)
            running.wait(rounds)
            if min(map(bulk_senders, range(2))) >= 8:
                break
        assert min(map(bulk_senders, range(2))) >= 8
        running.end()
        assert running.done(0) == running.done(1)


class WithoutStatistics(socket.socket):
    """Reports only the state and the smoothed round trip, like gVisor."""

    def getsockopt(self, level, name, *size):
        found = super().getsockopt(level, name, *size)
        if (level, name) != (socket.IPPROTO_TCP, socket.TCP_INFO):
            return found
        return found[:1].ljust(68, b"\0") + struct.pack("=I", 40_000).ljust(156, b"\0")


@pytest.mark.parametrize(
    ("kind", "message_rtt", "is_far"),
    [(WithoutStatistics, 0.0, True), (socket.socket, 60.0, True), (socket.socket, 0.005, False)],
    ids=["gVisor", "proxy", "busy host"],
)
def test_a_long_link_is_found_without_the_kernels_help(
    kind: type[socket.socket], message_rtt: float, is_far: bool
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, kind() as plain:
        plain.connect(listener.getsockname())
        connected = MessageSocket(plain)
        connected.message_rtt_seconds = message_rtt
        state = connected.measure()
        connected.share_link(7)
    assert state.is_far == state.has_large_window == (connected._share is None) == is_far
    assert connection_count.wanted_connections([state], 2**22, True) == (4 if is_far else 1)
    assert not is_far or state.chunk_bytes > connection_count.MIN_CHUNK_BYTES


@pytest.mark.timeout(200)
@pytest.mark.parametrize("counter", ["bytes_acked", "bytes_received"])
def test_a_connection_that_drops_everything_is_replaced(tmp_path: Path, counter: str) -> None:
    if reason := why_not():
        pytest.skip(reason)
    with Hosts(2, apart=False) as hosts:

        def run(*command: str) -> str:
            return subprocess.check_output([*hosts.prefix(1), *command], text=True, timeout=30)

        running = Job(hosts, tmp_path, b=0, detection_seconds=10.0, elements=2**16)
        running.allow(5)
        running.wait(5)
        # The worker has connected, so its end does not have a listening port.
        listening = re.findall(r":(\d+) ", run("ss", "-tlnH"))
        text = run("ss", "-tinHO", "dst", hosts.addresses[0])
        found = re.findall(rf"^ESTAB[^:]*:(\d+) .*{counter}:(\d+)", text, re.MULTILINE)
        _, port = max((int(nbytes), port) for port, nbytes in found if port not in listening)
        # What arrives for that port is sent to a device that is down.
        run("ip", "link", "add", "sink", "type", "veth", "peer", "name", "sink_peer")
        run("tc", "qdisc", "add", "dev", DEVICE, "ingress")
        match = f"parent ffff: protocol ip u32 match ip dport {port} 0xffff"
        run(*f"tc filter add dev {DEVICE} {match} action mirred egress redirect dev sink".split())
        began = time.monotonic()
        running.allow(10)
        running.wait(10)
        # Without the check, only the timeouts of a minute or more would end the stall.
        assert time.monotonic() - began < message_socket.STALL_SECONDS
        running.end()
        assert "a connection has delivered nothing for" in running.logs()


@pytest.mark.timeout(200)
def test_packet_loss_adds_connections_although_each_message_is_a_single_chunk() -> None:
    if reason := why_not():
        pytest.skip(reason)
    program = [sys.executable, str(Path(__file__).parent / "programs" / "single_chunks.py")]
    with Hosts(2, apart=False, rtt_ms=60, loss=0.03) as hosts:
        receive = [*hosts.prefix(1), *program, "receive", hosts.addresses[1]]
        # Closing the hosts ends the receiver.
        receiver = subprocess.Popen(receive, stdout=subprocess.PIPE)
        assert receiver.stdout.readline()
        send = [*hosts.prefix(0), *program, "send", hosts.addresses[1]]
        assert int(subprocess.check_output(send, timeout=150)) > 1
    receiver.communicate(timeout=30)
