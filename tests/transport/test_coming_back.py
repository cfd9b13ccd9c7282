"""Workers that come back to a job, and services that are started again."""

import functools
import re
import threading
from collections.abc import Callable

import pytest

from tf_syncdist.aggregation import notices
from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.errors import ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session

Serve = Callable[..., object]


def test_a_process_that_was_followed_by_another_is_refused(serve: Serve) -> None:
    service = serve(2, detection_seconds=0.4)
    first, second = service.sessions()
    for heartbeat in second._heartbeats.values():
        heartbeat.close()  # As if the process were stopped.
    service.until(lambda: any("worker 1 missed its heartbeats" in n for n in service.notices[0]))
    anew = service.session(1)
    service.until(lambda: second.has_failed)
    with pytest.raises(ServiceError, match="ABORTED.*replaced by a newer process"):
        second.exchanges_of(0)
    assert not anew.has_failed and not first.has_failed


def test_who_waits_for_the_start_is_told_for_whom(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notices, "_NOTICE_SECONDS", 0.5)
    service = serve(3)
    service.session(1)
    line = re.compile(r"has not started after \d+ s; waiting for worker 0 \(never seen\), worker 2")
    service.until(lambda: any(map(line.search, service.notices[1])))


def test_below_min_workers_all_wait_and_say_for_whom(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notices, "_NOTICE_SECONDS", 0.5)
    service = serve(3, min_workers=2, address="127.0.0.1:5001")
    workers = service.workers()
    sites = [w.site() for w in workers]
    everybody = list(zip(workers, sites, strict=True))
    service.together(*(functools.partial(w.do_runs, s, 2) for w, s in everybody))
    workers[2].session.close()
    service.together(*(functools.partial(w.do_runs, s, 2) for w, s in everybody[:2]))
    workers[1].session.close()
    waiting = threading.Thread(target=workers[0].do_runs, args=(sites[0], 2))
    waiting.start()
    names = r"worker 1 \(127.0.0.1:5001, last seen \d+ s ago\), worker 2 \(127"
    line = re.compile(rf"round 4: 1 of 3 contributions after \d+ s; waiting for {names}")
    service.until(lambda: any(map(line.search, service.notices[0])))
    assert waiting.is_alive()
    late = service.worker(2)
    late.do_runs(late.site(), 6)
    waiting.join(30)
    assert late.bytes == workers[0].bytes


def test_who_leaves_while_the_service_is_away_is_not_waited_for(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, connect = serve(2), Session._open
    first, second = service.sessions()
    looking: list[Session] = []

    def look(session: Session, *args: float) -> object:
        looking.append(session)
        return connect(session, *args)

    monkeypatch.setattr(Session, "_open", look)
    first.wait_started(), second.wait_started()
    port = service.servers[0].port
    service.servers[0].close(grace_seconds=0)
    service.until(lambda: first in looking and second in looking)
    first.goodbye(pb.FINISHED, 0)
    service.servers[0] = AggregatorServer(port=port, on_event=service.events.append)
    service.until(lambda: any("worker 0 left" in e for e in service.events))
    second.goodbye(pb.FINISHED, 0)
    assert service.together(
        *(functools.partial(s.wait_all_gone, 30.0, lambda: None) for s in (first, second))
    ) == [True, True]
