"""Streams that are opened anew: whose silence counts, and what is said again."""

import threading
import time
import types
from collections.abc import Callable, Iterator

import numpy as np
import pytest

from tf_syncdist.aggregation.streams import TrainStream
from tf_syncdist.aggregation.workers.limits import Limits
from tf_syncdist.control import shard_locator
from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Connection, Outgoing, data_of
from tf_syncdist.transport.session import reconnection
from tf_syncdist.transport.wire import messages

Serve = Callable[..., object]


def test_the_silence_of_a_service_that_is_gone_breaks_no_stream_to_the_next_one(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_locator, "_HEARTBEAT_LAG_SECONDS", 60.0)
    service = serve(1)
    (session,) = service.sessions()

    def times_connected_again() -> int:
        return sum("reconnected to the aggregator" in notice for notice in service.notices[0])

    service.restart(0)
    service.until(times_connected_again)
    (address,) = service.config.addresses
    # A heartbeat that was sent to the former one, and is given up now.
    session._handle_heartbeat(address, ())
    assert session.connections[0]._call.is_active()
    session.first.route.changed_at -= 60.0
    session._handle_heartbeat(address, ())
    service.until(lambda: times_connected_again() == 2)


@pytest.mark.parametrize("is_first", [True, False], ids=["at the start", "after a restart"])
def test_a_stream_that_is_never_answered_is_replaced(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, is_first: bool
) -> None:
    monkeypatch.setattr(f"{Connection.__module__}._ANSWER_SECONDS", 2.0)
    service, serve_stream = serve(1), TrainStream.serve
    are_lost, ended = iter([is_first, not is_first]), threading.Event()

    def lose_one(stream: TrainStream) -> Iterator[bytes]:
        if next(are_lost, False):
            stream._context.add_callback(ended.set)
            ended.wait(60)
        else:
            yield from serve_stream(stream)

    monkeypatch.setattr(TrainStream, "serve", lose_one)
    (worker,) = service.workers()
    site = worker.site()
    worker.do_runs(site, 2)
    if not is_first:
        service.restart(0)
    service.until(ended.is_set)
    worker.do_runs(site, 2)
    assert worker.controller.run == 4 and not worker.session.has_failed


def test_a_worker_that_was_too_slow_to_introduce_itself_tries_again(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = serve(1, limits=Limits(hello_seconds=0.5))
    refused, messages_of = service.servers[0].refusals, Connection._messages
    is_slow = iter([True])

    def late(connection: Connection) -> Iterator[bytes]:
        if next(is_slow, False):
            service.until(lambda: refused.counts().get("stream without Hello in time"))
        yield from messages_of(connection)

    monkeypatch.setattr(Connection, "_messages", late)
    (session,) = service.sessions()
    assert next(is_slow, None) is None and not session.has_failed
    service.until(lambda: len(service.servers[0].job._streams) == 1)


def test_a_request_for_a_state_is_said_again_after_what_was_done_before_it(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What this worker has done moves it on, and a request is about where it is."""
    service = serve(3)
    giver, receiver, _ = service.sessions()
    way = plan([TensorSpec("float32", (2,))], 100, 1)
    receiver.send(0, 0, way, [np.ones(2, "f4")])
    receiver.states.request_variables(0, giver=0)
    service.until(giver.states.take_state_requests)
    said, post = [], receiver.first.send_encoded

    def note(message: Outgoing) -> None:
        data = data_of(message)
        said.append(messages.decode(pb.ToAggregator, messages.joined(data))[0].WhichOneof("body"))
        post(data)

    monkeypatch.setattr(receiver.first, "send_encoded", note)
    service.restart(0)
    service.until(giver.states.take_state_requests)
    assert said.count("contribution") == said.count("state_request") == 1
    assert said.index("contribution") < said.index("state_request")


def test_a_center_that_is_given_while_the_first_shard_is_away_is_given_again(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = serve(1, shards=2, center=serialize(AsyncCenter()))
    (session,) = service.sessions()
    specs = [(f"v{i}", "float32", (4,)) for i in range(2)]
    way = plan([TensorSpec("float32", (4,))] * 2, 16, 2)
    assert all(way.num_slices)
    was_ready: list[bool] = []
    given_away, give = threading.Event(), session.center._give_center

    def note(shard: int) -> None:
        if shard and not was_ready:
            session.connections[0].abandon()
            # The stream that breaks is seen to on its own thread, which needs this one's lock.
            session.changed.release()
            try:
                service.until(lambda: not session.is_ready)
            finally:
                session.changed.acquire()
        elif not shard:
            was_ready.append(session.is_ready)
            given_away.set()
        give(shard)

    monkeypatch.setattr(session.center, "_give_center", note)
    # It comes back no sooner than the other shard has the center.
    slow = types.SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: given_away.wait(10))
    monkeypatch.setattr(reconnection, "time", slow)
    values = [np.full(4, i, "f4") for i in range(2)]
    found, _ = session.center.open_center(specs, way, values)
    assert was_ready == [False, True]
    assert [v.tobytes() for v in found] == [v.tobytes() for v in values]
