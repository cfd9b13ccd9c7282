"""The members of a job, of whom a majority decides who goes on without whom. Pure.

A service that most members cannot reach gets no majority, so it does nothing without them, whatever
it believes. The rules are those of joint consensus in Ongaro and Ousterhout, "In Search of an
Understandable Consensus Algorithm", 2014, section 6. The workers hold what was agreed on, and take
it with them from one service to the next.

A member is one process of a worker. The next one is another member, on which the others have to
agree first: it knows nothing of what this one has agreed on.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from tf_syncdist.control.job_state import JobState
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# The members of a job, each with its process as `incarnation` names it; 0 stands for any.
Group = Mapping[int, int]


def may_go_on(there: Collection[int], members: Collection[int], half: bool | None = None) -> bool:
    """Returns whether workers may go on without the other members of their job.

    More than half of them may.

    Args:
        half: Whether half of them may; by default the half with the lowest member.
    """
    present = set(members).intersection(there)
    if members and 2 * len(present) == len(members):
        return min(members) in present if half is None else half
    return 2 * len(present) >= len(members)


def may_take_over(
    there: Collection[int],
    state: pb.JobState,
    half: bool | None = None,
    processes: Group | None = None,
) -> bool:
    """Returns whether workers may go on at another service, by the newest state that they hold.

    As long as nobody knows that the members before have agreed, it takes most of those, too.

    Args:
        processes: The process of each worker; by default that which the state names.
    """
    return _are_most(there, _groups(state), half, processes)


def _are_most(
    there: Collection[int], groups: Iterable[Group], half: bool | None, processes: Group | None
) -> bool:
    """Returns whether most members of each group are there."""
    for group in groups:
        named = there
        if processes is not None:
            named = [w for w in there if group.get(w) in (0, processes.get(w, 0))]
        if not may_go_on(named, group, half):
            return False
    return True


def _groups(state: pb.JobState) -> list[Group]:
    """Returns the members, and those before if these may not have agreed yet."""
    both = (state.members, state.processes), (state.before, state.processes_before)
    return [dict(itertools.zip_longest(who, names, fillvalue=0)) for who, names in both if who]


class Quorum:
    """The members of a job on one shard. The first shard writes who they are, the others are told.

    Args:
        is_alone: Whether nobody can go on elsewhere, so nobody has to agree.
        job_seed: The job's, if this is the first shard.
        tell: Called with each new state, which all workers are to be told.

    Attributes:
        members: Without whom nobody goes on before most of them agree. Without any, as all have
            said goodbye, the job goes on nowhere.
        processes: The newest process of each worker that has been here.
        state: The newest state.
        left: Workers that have said goodbye, or whose process has ended.
    """

    def __init__(
        self,
        num_workers: int,
        half: bool | None = None,
        is_alone: bool = False,
        job_seed: int = 0,
        tell: Callable[[pb.JobState], None] = lambda state: None,
    ) -> None:
        self._half = half
        self.is_alone = is_alone
        self._tell = tell
        self.state = JobState(pb.JobState(members=range(num_workers), job_seed=job_seed))
        self._holders: set[int] = set()
        self.processes: dict[int, int] = {}
        self.left: set[int] = set()
        # Who has to hold a state of this service before anybody goes on.
        self._unsure: set[int] = set()
        self._ask(_groups(self.state.message))

    def allows(self, there: Collection[int]) -> bool:
        """Returns whether these workers may go on without the others."""
        if self.is_alone:
            return True
        return not self._unsure and _are_most(there, self._groups, self._half, self.processes)

    def lacks_former(self, there: Collection[int]) -> bool:
        """Returns whether these workers cannot go on for want of processes that they replace."""
        is_all = self.members <= {*there} and not (self.is_alone or self._unsure)
        return is_all and not self.allows(there)

    def enter(self, worker: int, process: int) -> None:
        """Takes note that a worker has come, perhaps as another process than before."""
        if self.processes.get(worker) != process:
            self._holders.discard(worker)
        self.processes[worker] = process
        self.left.discard(worker)

    def leave(self, worker: int) -> None:
        """Removes a member that goes on nowhere else: it has said goodbye, or its process ended."""
        self.left.add(worker)
        self._unsure.discard(worker)
        self._ask(self._groups)

    def begin(self, members: Collection[int], began_at: float = 0.0) -> None:
        """Lets the job begin. Workers that have never come have no say."""
        group = self._named(members)
        self._ask([group])
        self.write(
            members=group.keys(), processes=group.values(), has_begun=True, began_at=began_at
        )

    def restore(self, state: pb.JobState, term: int | None, has_all: bool = False) -> None:
        """Takes over at another service, by the newest state of those that may.

        Args:
            term: That of a service that writes states, so that its own are newer.
            has_all: Whether this is only so because all workers are there. Nobody else can know
                more then, so their newest processes are the members, as soon as all hold that.
        """
        mine = pb.JobState()
        mine.CopyFrom(state)
        if term is not None:
            mine.term, mine.number, mine.has_begun = term, 0, True
            # Other shards may have moved since; workers tell where most of them have found them.
            mine.ClearField("terms")
            if has_all:
                group = self._named({*state.members, *state.before})
                mine.members[:], mine.processes[:] = list(group), list(group.values())
                del mine.before[:], mine.processes_before[:]
                self._unsure = set(group)
        self.state = JobState(mine)
        self._holders.clear()
        self._ask(_groups(mine) or self._groups)

    def propose(self, members: Collection[int], terms: Sequence[int] = ()) -> None:
        """Proposes who the members are to be, and writes the term of each shard, if it is news.

        Where another service had begun a change, it has to be known first what came of that.
        """
        if not members:
            return
        group = self._named(members)
        if self.is_alone:
            self._ask([group])
        if len(self._groups) > 1:
            self.write(terms=terms)
            return
        before = {} if self._groups == [group] else self._groups[0]
        self.write(
            members=group.keys(),
            processes=group.values(),
            before=before.keys(),
            processes_before=before.values(),
            terms=terms,
        )

    def write(self, **fields: Any) -> None:
        """Writes a new state with these fields, unless they are so already; all are told."""
        wanted, state = pb.JobState(**fields), pb.JobState()
        if all(getattr(self.state.message, name) == getattr(wanted, name) for name in fields):
            return
        state.CopyFrom(self.state.message)
        state.number += 1
        for name in fields:
            state.ClearField(name)
        state.MergeFrom(wanted)
        self.state = JobState(state)
        self._holders.clear()
        self._tell(state)

    def hold(self, worker: int, state: pb.JobState) -> bool:
        """Takes the newest state that a worker holds; returns whether that settles a change."""
        if state is self.state.message and self._holders and not state.before:
            # The first vote for this state has done all that follows from it.
            self._holders.add(worker)
            self._unsure.discard(worker)
            return False
        order = self.state.order
        if not self.state.take(state):
            return False
        if self.state.order > order:
            self._holders.clear()
        self._holders.add(worker)
        self._unsure.discard(worker)
        before, groups = self._groups, self._without_left(_groups(state))
        if len(groups) == 1 or _are_most(self._holders, groups, self._half, self.processes):
            self._ask(groups[:1] or before)
        return self._groups != before

    def _ask(self, groups: Iterable[Group]) -> None:
        """Asks most members of each group from now on."""
        self._groups = self._without_left(groups)
        self.members = frozenset().union(*self._groups)

    def _without_left(self, groups: Iterable[Group]) -> list[Group]:
        return [{w: p for w, p in group.items() if w not in self.left} for group in groups]

    def _named(self, members: Iterable[int]) -> dict[int, int]:
        return {worker: self.processes.get(worker, 0) for worker in sorted(members)}
