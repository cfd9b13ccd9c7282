"""Workers that have applied different results find that out in the next round."""

import functools
import threading
from collections.abc import Callable

import pytest

from tf_syncdist.aggregation import shards
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.errors import AggregatorUnreachableError, ServiceError
from tf_syncdist.worker.membership import Membership

from .conftest import hosts

Serve = Callable[..., object]


def train(service: object, workers: list, sites: list, runs: int) -> None:
    """Lets all come to a run; who is there gives its state to those that are not."""
    stop, left = threading.Event(), set(workers)

    def work(worker: object, site: object) -> None:
        while worker.controller.run < runs:
            worker.do_run(site)
        left.discard(worker)
        if not left:
            stop.set()
        worker.answer(stop)

    service.together(*map(functools.partial, [work] * len(sites), workers, sites))


@pytest.mark.parametrize("b", [0, 1, 2])
@pytest.mark.parametrize("odd", [0, 2])
def test_all_go_on_with_the_same_variables(serve: Serve, b: int, odd: int) -> None:
    service = hosts(serve, 3, b)
    workers = service.workers()
    sites = [worker.site() for worker in workers]
    train(service, workers, sites, 3)
    assert len({worker.session.exchanges.lineage for worker in workers}) == 1
    assert not any("sends its training state" in event for event in service.events)
    # As if it had been given another result in the last round.
    workers[odd].store.values["a"] = workers[odd].store.values["a"] + 1
    workers[odd].session.exchanges.lineage ^= 1
    train(service, workers, sites, 6)
    assert len({worker.bytes for worker in workers}) == 1
    assert any("sends its training state" in event for event in service.events)


def test_a_second_process_of_a_worker_comes_to_no_service(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shards, "_ALIVE_SECONDS", 60.0)
    service = hosts(serve, 2)
    workers = service.workers()
    sites = [worker.site() for worker in workers]
    train(service, workers, sites, 2)
    service.until(lambda: all(map(service.servers[0].shards.refusal, (0, 1))))
    told = "already connected.*2 workers has been running at this address since.*other ports"
    with pytest.raises(ServiceError, match=told):
        service.session(1, detection_seconds=0.1)
    # Worker 0 does not get so far: it has a service to start.
    role = ClusterRole("worker", 0, tuple(one.address for one in service.config.standbys), ())
    with pytest.raises(AggregatorUnreachableError, match=f"in use.*{told}"):
        Membership(role, service.config, print_report=False)
    train(service, workers, sites, 4)
    assert workers[0].bytes == workers[1].bytes
    assert workers[1].counts == (4, 0, 0, 0)
