"""TLS data connections, with OpenSSL's buffers and with the portable fallback."""

import concurrent.futures
import contextlib
import gc
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import message_socket, messages, openssl, record_batches

from .test_sockets import TLS, pair


def frame(nbytes):
    return messages.encode(pb.ToAggregator(ack=pb.Ack()), os.urandom(nbytes))


def needs_batches():
    if openssl.load() is None:
        pytest.skip("this interpreter does not expose a known OpenSSL")


@pytest.fixture
def pool():
    with concurrent.futures.ThreadPoolExecutor(2) as executor:
        yield executor


@pytest.fixture(params=["batches", "fallback"])
def connect(request, monkeypatch, pool):
    if request.param == "fallback":
        monkeypatch.setattr(openssl, "load", lambda: None)
    else:
        needs_batches()
    with contextlib.ExitStack() as stack:

        def connect():
            ends = [stack.enter_context(contextlib.closing(end)) for end in pair(TLS)]
            assert all((e._socket._batches is None) == (request.param == "fallback") for e in ends)
            return ends

        yield connect


def test_frames_that_end_anywhere_in_a_record_arrive_intact(connect, pool):
    ours, theirs = connect()
    frames = [frame(2**14 * records + rest) for records in (0, 1, 2, 9) for rest in (0, 1, 4095)]
    sent = pool.submit(ours.send, b"".join(frames), *frames)
    for expected in 2 * frames:
        assert theirs.wait(30)
        assert theirs.receive() == expected
    sent.result(30)
    assert not theirs.wait(0)
    ours.end()
    assert theirs.receive() is None


@pytest.mark.parametrize("nbytes", [3000, 2**18])
def test_send_now_needs_no_thread_until_the_socket_is_full(connect, pool, nbytes):
    ours, theirs = connect()
    frames = [frame(10)]
    while ours.send_now(frames[-1]):
        frames.append(frame(nbytes))
    assert len(frames) > 1
    frames += [frame(5), frame(2**20)]
    assert not ours.send_now(frames[-2])
    sent = pool.submit(ours.send, frames[-1])
    assert [theirs.receive() for _ in frames] == frames
    sent.result(30)


def test_a_large_message_takes_few_calls(pool, monkeypatch):
    needs_batches()
    ours, theirs = pair(TLS)
    calls, read_into = [], record_batches.RecordBatches.read_into
    monkeypatch.setattr(
        record_batches.RecordBatches, "read_into", lambda *a: calls.append(a[0]) or read_into(*a)
    )
    with contextlib.closing(ours), contextlib.closing(theirs):
        message = frame(2**23)
        pool.submit(ours.send, message)
        assert theirs.receive() == message
    assert calls.count(theirs._socket._batches) == 2


def test_an_unknown_openssl_is_named_as_the_reason_for_the_slow_path(monkeypatch):
    needs_batches()
    assert not openssl.why_unavailable()
    monkeypatch.setattr(openssl, "load", openssl.load.__wrapped__)
    monkeypatch.setattr(openssl.ssl, "OPENSSL_VERSION", "OpenSSL 4.0.1")
    assert openssl.why_unavailable().endswith("with OpenSSL 4.0.1")


def test_the_payload_is_encrypted(connect):
    ours, theirs = connect()
    message = frame(1000)
    ours.send(message)
    assert theirs.wait(30)
    on_wire = os.read(theirs._plain.fileno(), 2000)
    assert len(on_wire) > len(message) and message[-16:] not in on_wire


def test_a_corrupt_record_ends_the_connection(connect):
    ours, theirs = connect()
    message = frame(50_000)
    ours.send(message[:25_000])
    os.write(ours._plain.fileno(), b"\x17\x03\x03\x00\x40" + bytes(64))
    ours.send(message[25_000:])
    with pytest.raises((ConnectionResetError, ssl.SSLError)):
        theirs.receive()


def test_only_a_pause_within_a_message_times_out(connect, monkeypatch):
    monkeypatch.setattr(message_socket, "STALL_SECONDS", 1)
    ours, theirs = connect()
    message = frame(100)
    threading.Timer(1.2, ours.send, [message, frame(90_000)[:40_000]]).start()
    assert theirs.receive() == message
    with pytest.raises(TimeoutError, match="the rest of a message"):
        theirs.receive()


def test_a_signal_does_not_end_a_read(connect):
    ours, theirs = connect()
    message = frame(60_000)
    previous = signal.signal(signal.SIGUSR1, lambda *_: ours.send(message[10_000:]))
    try:
        ours.send(message[:10_000])
        threading.Timer(0.1, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1]).start()
        assert theirs.receive() == message
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_closing_ends_a_blocked_send_and_leaves_the_descriptor_alone(connect, pool):
    ours, theirs = connect()
    sent = pool.submit(ours.send, bytes(2**26))
    assert theirs.wait(30)
    ours.close()
    assert isinstance(sent.exception(30), OSError)
    one, other = socket.socketpair()
    with one, other:
        with pytest.raises(OSError, match="closed"):
            ours.send(frame(1))
        ours._socket._batches = None
        del sent
        gc.collect()
        for end in one, other:
            with pytest.raises(BlockingIOError):
                end.recv(1, socket.MSG_DONTWAIT)


POLICY = """
openssl_conf = modules
[modules]
ssl_conf = contexts
[contexts]
system_default = policy
[policy]
Ciphersuites = TLS_AES_256_GCM_SHA384:{}
"""


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ("TLS_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256"),
        ("TLS_CHACHA20_POLY1305_SHA256", "TLS_AES_256_GCM_SHA384"),
    ],
)
def test_the_fastest_suite_is_used_if_the_system_allows_it(tmp_path, other, expected):
    needs_batches()
    (tmp_path / "openssl.cnf").write_text(POLICY.format(other))
    program = "from tests.transport.test_sockets import *; print(pair(TLS)[0]._plain.cipher()[0])"
    printed = subprocess.check_output(
        [sys.executable, "-c", program],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"OPENSSL_CONF": str(tmp_path / "openssl.cnf")},
        text=True,
        timeout=120,
    )
    assert printed.strip() == expected
