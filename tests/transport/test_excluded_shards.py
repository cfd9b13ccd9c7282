"""Jobs in which a shard loses its part of the gradients while they run, and has it back."""

import functools
import random
import threading
from collections.abc import Callable

import pytest

from tf_syncdist.aggregation.rounds.recorded_rounds import RecordedRounds
from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.aggregation.watched_job import view_of
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.link_speeds import LinkSpeeds, recovered

from . import conftest
from .conftest import hosts

Serve = Callable[..., object]

NONE = frozenset()


def speeds(now: float, paces: dict[int, list[float]]) -> LinkSpeeds:
    """Returns what is known of shards from each of which some results have come, 1 MB each."""
    found = LinkSpeeds(now)
    for shard, seconds in paces.items():
        for one in seconds:
            found.add(shard, 10**6, one)
    return found


@pytest.mark.parametrize(("factor", "slow"), [(1, NONE), (10, {2})])
def test_small_slices_that_were_already_buffered_do_not_make_other_links_slow(factor, slow):
    found = LinkSpeeds(0.0)
    for now in (1.0, 2.5):
        for shard, seconds in {0: [0] * 4, 1: [0.1, 0.1, 0, 0], 2: [0.05 * factor] * 4}.items():
            for one in seconds:
                found.add_slice(shard, 200_000, one)
        verdict = found.slow(now, NONE)
    assert verdict == slow


@pytest.mark.parametrize(
    ("paces", "slow"),
    [
        # From this worker's own machine, and from others.
        ({0: [0.001] * 2, 1: [0.1] * 2, 2: [0.1] * 2, 3: [1.0] * 2}, {3}),
        ({0: [0.001] * 2, 1: [0.1] * 2, 2: [0.25] * 2, 3: [0.2] * 2}, {}),
        # A core was busy for a moment, or a machine stood still.
        ({0: [0.001] * 2, 1: [0.1] * 2, 2: [0.1] * 2, 3: [0.1, 4.0]}, {}),
        ({0: [0.001] * 2, 1: [0.1] * 2, 2: [0.1] * 2, 3: [4.0]}, {}),
        # It has become thin in the middle.
        ({0: [0.001] * 3, 1: [0.1] * 3, 2: [0.1] * 3, 3: [0.1, 1.0, 1.0]}, {3}),
        # Nobody waits for it.
        ({0: [1e-5] * 2, 1: [1e-4] * 2, 2: [1e-4] * 2, 3: [1e-3] * 2}, {}),
        # Behind a thin link all others seem to be slow.
        ({0: [1.0] * 2, 1: [1.0] * 2, 2: [1.0] * 2, 3: [0.001] * 2}, {}),
        ({0: [0.001] * 2, 1: [1.0] * 2}, {}),
    ],
)
def test_a_link_is_thin_if_all_results_come_slowly_from_there(paces: dict, slow: set) -> None:
    assert speeds(10.0, paces).slow(14.0, NONE) == set(slow)


def test_links_are_compared_now_and_then() -> None:
    found = speeds(10.0, {0: [0.1] * 2, 1: [0.1] * 2, 2: [1.0] * 2})
    assert found.slow(11.0, NONE) == NONE
    assert found.slow(12.0, NONE) == {2}
    # Nothing has come since.
    assert found.slow(15.0, frozenset({2})) == {2}
    found.add(2, 10**6, 0.1)
    found.add(0, 10**6, 0.1)
    found.add(1, 10**6, 0.1)
    assert found.slow(18.0, frozenset({2})) == NONE


def test_a_link_has_recovered_if_it_is_about_as_fast_as_others() -> None:
    slow = frozenset({2, 3})
    assert recovered({0: 0.001, 1: 0.01, 2: 0.015, 3: 0.1}, slow) == {2}


def find_thin(workers: list, *places: int) -> None:
    """Lets workers find the links of some machines thin, and no others."""
    for worker in workers:
        session = worker.session
        with session.changed:  # noqa: SLF001
            session.shares.find_thin(frozenset(places))  # noqa: SLF001


def do_runs(service: object, workers: list, count: int) -> None:
    """Lets all workers do some runs at the same time."""
    for worker in workers:
        worker.place = getattr(worker, "place", None) or worker.site("a", "b")
    service.together(*(functools.partial(w.do_runs, w.place, count) for w in workers))


def served(service: object) -> list[dict[int, int]]:
    """Returns the shards that go on at each machine, with their terms."""
    return [
        {s: t for s, t, is_served in server.shards.terms() if is_served}
        for server in service.servers
    ]


@pytest.mark.parametrize("b", [0, 1])
def test_the_first_shard_leaves_a_thin_link_and_comes_back(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, b: int
) -> None:
    # Each has a page.
    watched = functools.partial(AggregatorServer, new_rounds=RecordedRounds)
    monkeypatch.setattr(conftest, "AggregatorServer", watched)
    service = hosts(serve, 4, b)
    workers = service.workers()
    do_runs(service, workers, 2)
    # Half of the workers have to find so.
    find_thin(workers[3:], 0, 1)
    do_runs(service, workers, 3)
    assert served(service) == [{0: 0}, {1: 1}, {2: 2}, {3: 3}]
    assert workers[0].session.idle_hosts == ()
    # The workers there do not notice.
    find_thin(workers[1:], 0, 1)
    do_runs(service, workers, 5)
    service.until(lambda: served(service) == [{}, {1: 1}, {0: 2, 2: 2}, {3: 3}])
    do_runs(service, workers, 5)
    names = ("the machine of worker 0", "the machine of worker 1")
    for worker in workers:
        service.until(lambda w=worker: w.session.idle_hosts == names)
        # One part for each machine.
        assert worker.session.shares.last_idle.shards == [1, 2]  # noqa: SLF001
    service.until(lambda: view_of(service.servers[0].job).has_moved_on)
    old, new = (view_of(service.servers[host].job) for host in (0, 2))
    assert (old.has_moved_on, old.moved_to) == (True, (2,))
    assert [worker.part for worker in new.workers] == [0, 0, 0.5, 0.5]
    find_thin(workers, 1)
    do_runs(service, workers, 5)
    service.until(lambda: served(service) == [{0: 4}, {1: 1}, {2: 2}, {3: 3}])
    do_runs(service, workers, 5)
    service.until(lambda: workers[3].session.idle_hosts == names[1:])
    assert workers[3].session.shares.last_idle.shards == [1]  # noqa: SLF001
    assert {w.session.chief for w in workers} == {0}
    assert len({w.bytes for w in workers}) == 1
    for worker in workers:
        assert sum(worker.counts[:3]) == 25
        if not b:
            assert worker.counts == (25, 0, 0, 0)


@pytest.mark.parametrize("b", [0, 1])
def test_shares_change_while_workers_are_late_and_services_restart(serve: Serve, b: int) -> None:
    service = hosts(serve, 4, b)
    workers = service.workers()

    def do_some(worker: object, count: int) -> None:
        dice = random.Random(worker.session.config.worker)
        for _ in range(count):
            thin = dice.sample(range(4), dice.randrange(3))
            worker.do_run(worker.place, functools.partial(find_thin, [worker], *thin))

    do_runs(service, workers, 1)
    for restarted in (None, 0, 2):
        if restarted is not None:
            service.restart(restarted)
        service.together(*(functools.partial(do_some, worker, 10) for worker in workers))
    if b:
        # The last one replays rounds that were shared out in many ways.
        service.together(*(functools.partial(do_some, worker, 10) for worker in workers[:3]))
        done = threading.Event()

        def catch_up() -> None:
            do_some(workers[3], 10)
            done.set()

        # Where the first shard has moved, some results are gone, so another's state is copied.
        service.together(catch_up, *(functools.partial(w.answer, done) for w in workers[:3]))
    changes = [line for line in service.events if "shards excluded from" in line]
    assert len(changes) > 5
    assert {w.controller.run for w in workers} == {31 + 10 * b}
    assert len({w.bytes for w in workers}) == 1


@pytest.mark.parametrize("ps", [0, 1])
def test_workers_that_have_left_are_not_needed(serve: Serve, ps: int) -> None:
    service = hosts(serve, 4, ps=ps)
    workers = service.workers()
    sites = [w.site() for w in workers]
    service.together(
        *(functools.partial(w.do_runs, s, 3) for w, s in zip(workers, sites, strict=True))
    )
    for worker in workers[1:]:
        worker.session.goodbye(pb.PREEMPTED, 3)
    # Their machines are still there, with a part of the service without `ps` tasks.
    service.together(*(w.session.close for w in workers[1:]))
    workers[0].do_runs(sites[0], 3)


def test_a_machine_whose_service_is_not_reached_is_known_to_all(serve: Serve) -> None:
    service = hosts(serve, 3)
    service.servers[1].close(grace_seconds=0)
    workers = service.workers()
    do_runs(service, workers, 1)
    # A busy machine may have been too slow to answer, too.
    assert all(service.config.standbys[1].address in w.session.unreached for w in workers)


def test_a_service_knows_how_many_rounds_it_has_inherited(serve: Serve) -> None:
    service = serve(2)
    workers = service.workers()
    do_runs(service, workers, 3)
    assert workers[0].session.report().inherited_rounds == 0
    service.restart(0)
    do_runs(service, workers, 2)
    service.until(lambda: service.servers[0].job.report().rounds == 5)
    assert service.servers[0].job.report().inherited_rounds == 3
