"""Failover and recovery with real threads and sockets, under conditions that once broke them."""

import contextlib
import threading
from collections.abc import Callable, Iterator

import grpc

from tf_syncdist.transport.wire import messages

from .conftest import Service, hosts
from .steps import start, step_all, stop_first_machine

Serve = Callable[..., Service]


@contextlib.contextmanager
def waiting_streams(address: str, count: int) -> Iterator[None]:
    """Holds streams open that have not sent `Hello` yet, as workers do that connect at once."""
    done = threading.Event()

    def nothing() -> Iterator[bytes]:
        done.wait(30)
        yield from ()

    with contextlib.ExitStack() as stack:
        stack.callback(done.set)
        for _ in range(count):
            options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
            channel = stack.enter_context(grpc.insecure_channel(address, options))
            call = channel.stream_stream(messages.TRAIN)(nothing())
            stack.callback(call.cancel)
            call.initial_metadata()
        yield


def test_a_busy_standby_is_tried_again(serve: Serve) -> None:
    service = hosts(serve, 3)
    lost, *survivors = sessions = service.sessions()
    start(sessions)
    standby = service.servers[1]
    with waiting_streams(service.config.standbys[1].address, standby.limits.waiting_streams):
        stop_first_machine(service, lost)
        service.until(lambda: standby.refusals.counts().get("stream too many", 0) >= 4)
    step_all(survivors, 1)
    assert [s.first.terms.standby for s in survivors] == [1, 1]
