"""The service of a center is started again: the workers have what it held."""

import functools
import threading
import time

import numpy as np
import pytest

from tf_syncdist.aggregation import centers
from tf_syncdist.control import recovery
from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.transport.session.session import Session

from .test_center import SPECS, Serve, cut, model, opened, same


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Services that are started again wait for workers that have no turn for seconds."""
    for module in (centers, recovery):
        monkeypatch.setattr(module, "GRACE_SECONDS", 30.0)


def test_services_are_started_again_and_again(serve: Serve) -> None:
    """The center may lose what nobody has received, and nothing else; it never has nonsense.

    What a worker got no answer for it sends again, though another one may have received the center
    with it and given that to the new service. So a restart may count such changes twice.
    """
    service = serve(3, shards=2, center=serialize(AsyncCenter()))
    sessions, way = service.sessions(), cut(2)
    opened(service, sessions, way)
    stop = threading.Event()
    counts = [0, 0, 0]

    def work(session: Session) -> None:
        me = session.config.worker
        one = [np.ones_like(v) for v in model(0)]
        start = model(0)
        while not stop.is_set():
            now, _ = session.center.mix(one)
            counts[me] += 1
            grown = np.concatenate([n - s for n, s in zip(now, start, strict=True)])
            again = 2 * (service.restarts + 1)
            assert np.all(grown > 0.5) and np.all(grown < sum(counts) + again + 3.5)
            time.sleep(0.002)

    def restart() -> None:
        try:
            service.keep_restarting(stop, seed=3, times=5)
            time.sleep(0.5)
            before = list(counts)
            service.until(lambda: all(c > b for c, b in zip(counts, before, strict=True)))
        finally:
            stop.set()

    service.together(restart, *(functools.partial(work, s) for s in sessions))


def test_the_newest_center_is_not_lost_where_its_holder_is_away_for_a_moment(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its stream breaks once more when the service has just been started again."""
    service = serve(2, center=serialize(AsyncCenter()))
    sessions = service.sessions()
    opened(service, sessions, cut())
    holder = sessions[1]
    monkeypatch.setattr(sessions[0].center, "_newest", {})
    for _ in range(3):
        newest, _ = holder.center.mix([np.ones_like(v) for v in model(0)])
    expected = [v.copy() for v in newest]
    breaks, give = iter([True]), holder.center._give_center

    def give_or_break(shard: int) -> None:
        if next(breaks, False):
            holder.connections[shard].abandon()
        else:
            give(shard)

    monkeypatch.setattr(holder.center, "_give_center", give_or_break)
    service.restart(0)
    for found in service.together(*(s.center.read_center for s in sessions)):
        assert same(found, expected)


def test_another_one_gives_the_center_where_its_holder_comes_back_as_a_new_process(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = serve(2, shards=2, center=serialize(AsyncCenter()))
    first, holder = service.sessions()
    way, asked = cut(2), threading.Event()
    opened(service, [first, holder], way)
    expected = [v.copy() for v in first.center.mix([np.ones_like(v) for v in model(0)])[0]]
    holder.center.mix([np.ones_like(v) for v in model(0)])
    monkeypatch.setattr(holder.center, "_give_center", lambda shard: asked.set())
    for shard in range(2):
        service.restart(shard)
    assert asked.wait(20)
    holder.close()
    service.until(lambda: all(s.job and 1 not in s.job._streams for s in service.servers))
    again = service.session(1)

    def begin() -> list[np.ndarray]:
        return again.center.open_center(SPECS, way, model(1), (0, 0))[0]

    for found in service.together(first.center.read_center, begin):
        assert same(found, expected)


def test_a_shard_that_is_lost_while_a_center_is_given_asks_the_same_worker_again(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = serve(2, shards=2, center=serialize(AsyncCenter()))
    first, second = sessions = service.sessions()
    way, asked, give = cut(2), threading.Event(), second.center._give_center
    opened(service, sessions, way)
    # What it gives for the first time is lost with the service.
    monkeypatch.setattr(
        second.center, "_give_center", lambda shard: give(shard) if asked.is_set() else asked.set()
    )

    def begin(session: Session) -> list[np.ndarray]:
        if session is first:
            assert asked.wait(10)
            service.restart(1)
        values = model(10 + session.config.worker)
        found, _ = session.center.open_center(SPECS, way, values, (1, 0))
        return [v.copy() for v in found]

    for found in service.together(*(functools.partial(begin, s) for s in sessions)):
        assert same(found, model(11))
