"""Who may go on without the others."""

import dataclasses
import itertools
from collections.abc import Collection, Iterable
from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from tf_syncdist.control.job_state import newest
from tf_syncdist.control.quorum import Quorum, has_quorum, may_take_over
from tf_syncdist.proto import tf_syncdist_pb2 as pb

WORKERS = st.integers(1, 7)


def agree(quorum: Quorum, members: set[int], *holders: int) -> None:
    """Proposes members, and lets workers hold that."""
    quorum.propose(members)
    for worker in holders:
        quorum.hold(worker, quorum.state.message)


@given(num_workers=WORKERS, data=st.data())
def test_two_groups_without_a_common_worker_never_both_go_on(num_workers: int, data: st.DataObject):
    members = set(range(num_workers))
    group = data.draw(st.sets(st.sampled_from(sorted(members))))
    others = members - group
    assert has_quorum(group, members) != has_quorum(others, members)
    # Those who stay with a `ps` task, and those who turn to another service.
    assert not has_quorum(group, members, True) or not has_quorum(others, members, False)
    assert has_quorum(group, members, True) or has_quorum(others, members, True)


def test_a_member_counts_until_most_members_hold_a_state_without_it() -> None:
    quorum = Quorum(5)
    agree(quorum, {0, 1, 2, 3}, 0, 1)
    assert quorum.members == set(range(5))
    quorum.hold(2, quorum.state.message)
    assert quorum.members == {0, 1, 2, 3}


def test_who_comes_back_in_time_is_not_left_out() -> None:
    quorum = Quorum(3)
    agree(quorum, {0, 1}, 0)
    former = quorum.state.message
    agree(quorum, {0, 1, 2})
    assert not quorum.hold(1, former) and quorum.members == {0, 1, 2}


def test_other_shards_learn_it_from_the_workers() -> None:
    first, other = Quorum(5), Quorum(5)
    first.propose({0, 1, 2})
    state = first.state.message
    assert not other.hold(0, state) and not other.hold(1, state)
    assert other.hold(2, state) and other.members == {0, 1, 2}


def test_half_of_the_workers_are_enough_for_a_ps_task() -> None:
    quorum = Quorum(4, wins_tie=True)
    assert quorum.allows({2, 3}) and not quorum.allows({0})


def test_a_new_process_counts_when_the_others_have_agreed_on_what_it_holds() -> None:
    quorum = Quorum(3)
    for worker in range(3):
        quorum.enter(worker, process=1)
    quorum.begin(range(3))
    quorum.enter(2, process=2)
    assert not quorum.allows({0, 2}) or not quorum.allows({1, 2})
    assert not quorum.allows({2, 1})
    agree(quorum, {0, 1, 2}, 2, 0)
    assert not quorum.allows({1, 2})
    quorum.hold(1, quorum.state.message)
    assert quorum.allows({1, 2})


def test_a_job_shrinks_to_one_worker_but_not_at_once() -> None:
    for lost in combinations(range(5), 3):
        assert not Quorum(5).allows(set(range(5)) - set(lost))
    quorum, there = Quorum(5), set(range(5))
    for worker in (4, 3, 2, 1):
        there.remove(worker)
        assert quorum.allows(there)
        agree(quorum, there, *there)
    assert quorum.members == {0}


def test_who_takes_over_during_a_change_asks_both_groups() -> None:
    """0, 1 and 2 may have agreed to go on without 3 and 4, and only 0 knows that they have."""
    begun = pb.JobState(members=[0, 1, 2], before=[0, 1, 2, 3, 4], number=7)
    agreed = pb.JobState(members=[0, 1, 2], number=8)
    later = Quorum(5)
    later.restore(begun, 1)
    assert not (later.allows({2, 3, 4}) and may_take_over({0, 1}, agreed))


def test_where_all_are_new_processes_go_on_as_soon_as_all_know_that() -> None:
    quorum, state = Quorum(2), pb.JobState(members=[0, 1], processes=[1, 1])
    quorum.enter(0, process=2)
    quorum.enter(1, process=1)
    quorum.restore(state, 1, has_all=True)
    for worker in (0, 1):
        assert not quorum.allows({0, 1})
        quorum.hold(worker, quorum.state.message)
    assert quorum.allows({0, 1})


@dataclasses.dataclass
class Process:
    """A worker's process: where it is, and the newest state that it holds."""

    worker: int
    name: int
    at: int = 0
    held: pb.JobState = dataclasses.field(default_factory=pb.JobState)


class Rivals:
    """Workers that turn from one service to the next, are started again, and wake up later."""

    def __init__(self, num_workers: int) -> None:
        self._workers = range(num_workers)
        self.processes = [Process(worker, 1) for worker in self._workers]
        self._names = itertools.count(2)
        self.services = [Quorum(num_workers)]
        self._come(self.processes, 0)
        self.services[0].begin(self._workers)
        for process in self.processes:
            self.hold(process)

    def _come(self, processes: Iterable[Process], service: int) -> None:
        for one in processes:
            one.at = service
            self.services[service].enter(one.worker, one.name)

    def there(self, service: int) -> list[Process]:
        """Returns the processes that a service serves: of each worker the last one that came."""
        names = self.services[service].processes
        return [p for p in self.processes if p.at == service and names[p.worker] == p.name]

    def hold(self, process: Process) -> None:
        """Tells a process the newest state of its service, which hears that it holds it."""
        service = self.services[process.at]
        process.held = service.state.message
        service.hold(process.worker, process.held)

    def start_again(self, process: Process) -> None:
        """Starts a worker again, which comes to the same service. The old process only sleeps."""
        self.processes.append(Process(process.worker, next(self._names)))
        self._come(self.processes[-1:], process.at)

    def take_over(self, group: Collection[Process]) -> None:
        """Lets some processes turn to a new service, which goes on with the job if it may."""
        names = {one.worker: one.name for one in group}
        state = newest(one.held for one in group)
        are_most = may_take_over(names, state, processes=names)
        has_all = names == {one.worker: one.name for one in self.processes}
        if state.members and (are_most or has_all):
            if not are_most:
                # Whoever was replaced has ended: else most of those before could go on, too.
                self.processes = [*group]
            self.services.append(Quorum(len(self._workers)))
            self._come(group, len(self.services) - 1)
            self.services[-1].restore(state, len(self.services) - 1, has_all=not are_most)

    def can_close(self, service: int) -> bool:
        """Returns whether a service can close a round: all members are there."""
        quorum, there = self.services[service], {one.worker for one in self.there(service)}
        return bool(there) and quorum.members <= there and quorum.allows(there)


@given(num_workers=st.integers(2, 5), data=st.data())
def test_two_services_never_both_close_rounds(num_workers: int, data: st.DataObject) -> None:
    rivals = Rivals(num_workers)
    for _ in range(data.draw(st.integers(1, 50))):
        service = data.draw(st.integers(0, len(rivals.services) - 1))
        there = rivals.there(service)
        what = data.draw(st.sampled_from(["propose", "hold", "hold", "hold", "turn", "restart"]))
        if what == "propose" and there:
            members = data.draw(st.sets(st.sampled_from([p.worker for p in there])))
            rivals.services[service].propose(members)
        elif what == "hold" and there:
            rivals.hold(data.draw(st.sampled_from(there)))
        elif what == "turn":
            chosen = data.draw(st.permutations(range(len(rivals.processes))))
            group = {rivals.processes[i].worker: rivals.processes[i] for i in chosen}
            size = data.draw(st.integers(1, len(group)))
            rivals.take_over([*group.values()][:size])
        elif what == "restart" and there:
            rivals.start_again(data.draw(st.sampled_from(there)))
        assert sum(map(rivals.can_close, range(len(rivals.services)))) <= 1
