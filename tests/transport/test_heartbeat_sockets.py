"""Heartbeats move from gRPC calls to a socket, and back if that fails."""

import contextlib
import threading

import pytest

from tf_syncdist.aggregation.heartbeat_sockets import HeartbeatSockets
from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection import heartbeat
from tf_syncdist.transport.connection.heartbeat_socket import HeartbeatSocket
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS
from tf_syncdist.transport.wire.socket_port import STRANGER, SocketPort

from .conftest import Service
from .test_sockets import TLS


@pytest.fixture
def routes(monkeypatch):
    """Lists how each heartbeat has arrived."""
    found, answer = [], AggregatorServer._answer_heartbeat

    def recorded(server, beat):
        found.append("grpc" if "stream" in threading.current_thread().name else "socket")
        reply = answer(server, beat)
        reply.next_seconds = 0.0
        return reply

    monkeypatch.setattr(AggregatorServer, "_answer_heartbeat", recorded)
    return found


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, TLS], ids=["plain", "tls"])
def test_heartbeats_use_a_socket_until_it_breaks(serve, routes, credentials):
    service = serve(1, credentials=credentials)
    session = service.session(0, credentials=credentials)
    stream = session.first.connection
    service.until(lambda: routes[-3:] == ["socket"] * 3)
    # gRPC would log an error when the aggregator closes an idle channel.
    assert all(one._channel is None for one in session._heartbeats.values())
    service.servers[0]._heartbeat_sockets.close()
    service.until(lambda: routes[-3:] == ["grpc"] * 3)
    assert session.first.connection is stream and session.is_ready


def test_the_grpc_transport_opens_no_socket(serve, routes):
    service = serve(1, transport="grpc")
    service.session(0)
    service.until(lambda: len(routes) > 5)
    assert set(routes) == {"grpc"}


def test_only_a_worker_of_the_job_gets_a_socket(serve):
    service = serve(1)
    service.session(0)
    with NO_CREDENTIALS.channel(service.config.addresses[0]) as channel:
        request = pb.BeatRequest(incarnation=1, wants_socket=True)
        assert not heartbeat.beat(channel, NO_CREDENTIALS, request, 30).HasField("socket")
    guess = pb.SocketOffer(port=service.servers[0].sockets.port, key=bytes(32) + b"h")
    client = HeartbeatSocket("127.0.0.1", guess, NO_CREDENTIALS)
    service.until(lambda: STRANGER in service.servers[0].refusals.counts())
    assert not client.is_open


def test_a_late_reply_is_not_taken_for_that_of_the_next_heartbeat():
    resumed = threading.Event()

    def answer(beat):
        resumed.wait(30)
        return pb.BeatReply(known=[beat.worker])

    with (
        contextlib.closing(SocketPort("127.0.0.1", None, Refusals(print))) as port,
        contextlib.closing(HeartbeatSockets(port, answer)) as server,
        contextlib.closing(HeartbeatSocket("127.0.0.1", server.offer, NO_CREDENTIALS)) as client,
    ):
        Service.until(lambda: client.is_open)
        with pytest.raises(TimeoutError):
            client.call(pb.BeatRequest(worker=1), 0.05)
        resumed.set()
        assert client.call(pb.BeatRequest(worker=2), 30).known == [2]
