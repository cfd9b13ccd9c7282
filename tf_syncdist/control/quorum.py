"""Job membership by majority vote. No I/O, clocks or locks.

An aggregator that a majority of the members cannot reach has no quorum and makes no progress.
Membership changes use joint consensus (Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm", 2014, section 6). The workers store the agreed job metadata and carry it to
the next service on failover.

A member is one incarnation of a worker. A restarted process knows nothing of its predecessor's
votes, so it is a new member that the others must admit first.

If too many members are restarted, their successors replace them once all members' slots are
connected, even if other workers of the cluster are absent. Those may have been admitted meanwhile,
without the surviving member's knowledge. So the job state lists each *former group* that a worker
may still take for the current one, and every quorum needs a member from each of these groups.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from tf_syncdist.control.job_state import JobState
from tf_syncdist.control.shard_config import ShardConfig
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Maps each member's worker index to its incarnation; 0 matches any incarnation.
Group = Mapping[int, int]


def has_quorum(
    voters: Collection[int], members: Collection[int], wins_tie: bool | None = None
) -> bool:
    """Returns whether `voters` has over half of `members`, or half and wins the tie-break.

    Args:
        wins_tie: Whether exactly half is enough. By default, the half with the lowest member wins.
    """
    present = set(members).intersection(voters)
    if members and 2 * len(present) == len(members):
        return min(members) in present if wins_tie is None else wins_tie
    return 2 * len(present) >= len(members)


def may_take_over(
    voters: Collection[int],
    state: pb.JobState,
    wins_tie: bool | None = None,
    processes: Group | None = None,
) -> bool:
    """Returns whether the workers in `voters` form a quorum for failover under job `state`.

    During a membership change, this also requires a majority of the previous members.

    Args:
        processes: Each worker's incarnation; by default, the one recorded in `state`.
    """
    return _are_most(voters, _groups(state), wins_tie, processes, state.former_groups)


def may_replace_members(
    voters: Collection[int], state: pb.JobState, processes: Group, config: ShardConfig
) -> bool:
    """Returns whether no quorum can exist outside of `voters`, whatever their incarnations are."""
    groups = _groups(state)
    if not all(group.keys() <= {*voters} for group in groups):
        return False
    if config.known_workers.issubset(voters):
        return True
    # Any later job state has a former group for this one, until these workers acknowledge it.
    survivors = list(voters)
    for group in groups:
        survivors = _members_among(survivors, group, processes)
    is_protected = bool(groups and survivors) and config.records_former_groups
    return is_protected and _reach_into(survivors, state.former_groups)


def _are_most(
    voters: Collection[int],
    groups: Iterable[Group],
    wins_tie: bool | None,
    processes: Group | None,
    former_groups: Iterable[pb.FormerGroup],
) -> bool:
    """Returns whether `voters` has a majority of every group, and a member of every former one."""
    named = voters
    for group in groups:
        named = _members_among(voters, group, processes)
        if not has_quorum(named, group, wins_tie):
            return False
    # The last group is the confirmed one. A new process may come from a job that has replaced it.
    return _reach_into(named, former_groups)


def _members_among(voters: Collection[int], group: Group, processes: Group | None) -> list[int]:
    if processes is None:
        return [w for w in voters if w in group]
    return [w for w in voters if group.get(w) in (0, processes.get(w, 0))]


def _reach_into(workers: Collection[int], former_groups: Iterable[pb.FormerGroup]) -> bool:
    return all(set(workers).difference(former.outsiders) for former in former_groups)


def _groups(state: pb.JobState) -> list[Group]:
    """Returns the current members and, during a membership change, the previous members."""
    both = (state.members, state.processes), (state.before, state.processes_before)
    return [dict(itertools.zip_longest(who, names, fillvalue=0)) for who, names in both if who]


class Quorum:
    """One shard's view of the membership. The coordinator writes it, and other shards follow.

    Args:
        is_alone: Whether failover is impossible, so that no vote is needed.
        job_seed: The job's seed, if this is the coordinator shard.
        tell: Called with each new job state, to broadcast it to the workers.
        known_workers: The workers without any of which a membership becomes a former group.

    Attributes:
        members: Workers that only a majority can evict. If it is empty, all workers have left and
            the job cannot continue on any service.
        processes: The newest incarnation of each worker that has connected.
        state: The newest job metadata.
        left: Workers that have left gracefully or whose process has exited.
        annotate: Adds fields to each new job state that are not worth a broadcast of their own.
    """

    def __init__(
        self,
        num_workers: int,
        wins_tie: bool | None = None,
        is_alone: bool = False,
        job_seed: int = 0,
        tell: Callable[[pb.JobState], None] = lambda state: None,
        known_workers: Collection[int] = (),
    ) -> None:
        self._wins_tie = wins_tie
        self._slots, self._known_workers = range(num_workers), frozenset(known_workers)
        self.is_alone = is_alone
        self._tell = tell
        self.annotate: Callable[[pb.JobState], None] = lambda state: None
        self.state = JobState(pb.JobState(members=range(num_workers), job_seed=job_seed))
        self._holders: set[int] = set()
        self.processes: dict[int, int] = {}
        self.left: set[int] = set()
        # Workers that must acknowledge a job state from this aggregator before the job continues.
        self._unsure: set[int] = set()
        self._ask(_groups(self.state.message))

    def allows(self, voters: Collection[int]) -> bool:
        """Returns whether the workers in `voters` form a quorum."""
        if self.is_alone:
            return True
        return not self._unsure and self._are_most(voters, self._groups)

    def lacks_former(self, voters: Collection[int]) -> bool:
        """Returns whether all members are connected but lack a quorum because some restarted."""
        is_all = self.members <= {*voters} and not (self.is_alone or self._unsure)
        return is_all and not self.allows(voters)

    def enter(self, worker: int, process: int) -> None:
        """Records a connecting worker's incarnation, discarding the vote of a previous one."""
        if self.processes.get(worker) != process:
            self._holders.discard(worker)
        self.processes[worker] = process
        self.left.discard(worker)

    def leave(self, worker: int) -> None:
        """Removes a member without a vote, because it left gracefully or its process exited."""
        self.left.add(worker)
        self._unsure.discard(worker)
        self._ask(self._groups)

    def begin(self, members: Collection[int], began_at: float = 0.0) -> None:
        """Starts the job with `members`. Workers that never connected have no vote."""
        group = self._named(members)
        self._ask([group])
        self.write(
            members=group.keys(), processes=group.values(), has_begun=True, began_at=began_at
        )

    def restore(self, state: pb.JobState, term: int | None, has_all: bool = False) -> None:
        """Restores the membership after a failover, from the quorum's newest job state.

        Args:
            term: The coordinator's new term, which makes its states the newest; `None` on other
                shards.
            has_all: Whether the failover is allowed only because all workers are connected. No
                newer state can exist then, so their current incarnations become the members once
                all have acknowledged that.
        """
        mine = pb.JobState()
        mine.CopyFrom(state)
        if term is not None:
            mine.term, mine.number, mine.has_begun = term, 0, True
            # Other shards may have failed over since; the workers will report their current terms.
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
        """Proposes a new membership and publishes the shards' terms, if either has changed.

        A membership change that a previous service started must complete first.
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
        change = {}
        if before and not self._known_workers <= before.keys():
            outsiders = [slot for slot in self._slots if slot not in before]
            former = pb.FormerGroup(outsiders=outsiders, holders=before)
            change["former_groups"] = [*self._former_groups(), former]
        self.write(
            members=group.keys(),
            processes=group.values(),
            before=before.keys(),
            processes_before=before.values(),
            terms=terms,
            **change,
        )

    def write(self, **fields: Any) -> None:
        """Updates `fields` of the job metadata and broadcasts it, unless nothing changes."""
        wanted, state = pb.JobState(**fields), pb.JobState()
        if all(getattr(self.state.message, name) == getattr(wanted, name) for name in fields):
            return
        state.CopyFrom(self.state.message)
        state.number += 1
        state.ClearField("former_groups")
        state.former_groups.extend(self._former_groups())
        for name in fields:
            state.ClearField(name)
        state.MergeFrom(wanted)
        self.annotate(state)
        self.state = JobState(state)
        self._holders.clear()
        self._tell(state)

    def hold(self, worker: int, state: pb.JobState) -> bool:
        """Counts a worker's vote for a job state; returns whether the membership has changed."""
        if state is self.state.message and self._holders and not state.before:
            # Fast path: the first vote for this state has already applied it.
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
        if len(groups) == 1 or self._are_most(self._holders, groups):
            self._ask(groups[:1] or before)
        return self._groups != before

    def _are_most(self, voters: Collection[int], groups: Iterable[Group]) -> bool:
        return _are_most(voters, groups, self._wins_tie, self.processes, self._former_groups())

    def _former_groups(self) -> list[pb.FormerGroup]:
        """Returns the former groups, without the holders that are known to have moved on."""
        found = []
        for former in self.state.message.former_groups:
            if holders := sorted(set(former.holders) - self._holders - self.left):
                found.append(pb.FormerGroup(outsiders=former.outsiders, holders=holders))
        return found

    def _ask(self, groups: Iterable[Group]) -> None:
        """Sets the member groups in each of which a quorum needs a majority."""
        self._groups = self._without_left(groups)
        self.members = frozenset().union(*self._groups)

    def _without_left(self, groups: Iterable[Group]) -> list[Group]:
        return [{w: p for w, p in group.items() if w not in self.left} for group in groups]

    def _named(self, members: Iterable[int]) -> dict[int, int]:
        return {worker: self.processes.get(worker, 0) for worker in sorted(members)}
