"""What is known of the rounds of a job. Pure."""

import dataclasses
import itertools
import math
from collections.abc import Collection, Iterable

from tf_syncdist.aggregation.rounds.compiling_workers import CompilingWorkers
from tf_syncdist.aggregation.rounds.example_ledger import ExampleLedger
from tf_syncdist.aggregation.rounds.round_events import SliceKey, SliceSpec, WorkerCounts
from tf_syncdist.aggregation.rounds.round_timer import RoundTimer
from tf_syncdist.aggregation.rounds.worker_times import WorkerTimes
from tf_syncdist.balancing.pause_limit import PauseLimit
from tf_syncdist.balancing.proportions import holders
from tf_syncdist.control.quorum import Quorum
from tf_syncdist.control.roster import Roster
from tf_syncdist.cutoff import FullSync, SliceView
from tf_syncdist.cutoff.planning import CutoffPolicy, Decision, Plan
from tf_syncdist.cutoff.policies.registry import is_fixed
from tf_syncdist.propagation.slices import ITEM_BYTES
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Also of rounds without many bytes no more are kept, for a worker that is that far behind.
_MOST_RUNS = 100_000


@dataclasses.dataclass(slots=True, eq=False)
class SliceState:
    """A slice of a run that is not forgotten.

    Attributes:
        opened_at: When the first worker's values arrived.
        last_arrival_at: When the latest contributor's values arrived.
        contributors: The workers that are in it, in the order of their arrival.
        withheld: Those that keep their values back.
        possible: How many may be in it at most.
        stalled: How many of those are stalled; see `SliceView`.
        stamp: What was known of the workers when that was counted.
        closed: Whether no more are accepted.
        ask_at: With how many contributions to ask the policy again, if nothing else changes before.
        sparse_bytes: The size of the result, if it is known and holds only some rows.
        shares: The workers' shares of the batch, if they differ. A repeated round has new ones.
        on_absence: What to do if a worker with a share is missing.
        misfits: The workers that have used other shares, and so count as missing.
    """

    spec: SliceSpec
    opened_at: float = 0.0
    last_arrival_at: float = 0.0
    contributors: dict[int, None] = dataclasses.field(default_factory=dict)
    withheld: set[int] = dataclasses.field(default_factory=set)
    possible: int = 0
    stalled: int = 0
    stamp: int = -1
    closed: bool = False
    ask_at: int = 0
    sparse_bytes: int | None = None
    shares: tuple[int, ...] = ()
    on_absence: pb.Absence = pb.SKIP
    misfits: frozenset[int] = frozenset()

    @property
    def nbytes(self) -> int:
        if self.sparse_bytes is not None:
            return self.sparse_bytes
        return self.spec.elements * ITEM_BYTES[self.spec.dtype]


@dataclasses.dataclass(slots=True, eq=False)
class Run:
    """A run that is not forgotten, or is in progress.

    Attributes:
        timer: Takes note of when its values come, until the run is over; `None` if nobody asks.
        arrivals: When each worker was first heard of in it.
        began_at: When the first one was.
        abstained: Who has said that nothing more comes from it, until the run is over.
    """

    timer: RoundTimer | None
    slices: dict[SliceKey, SliceState] = dataclasses.field(default_factory=dict)
    arrivals: dict[int, float] = dataclasses.field(default_factory=dict)
    began_at: float = 0.0
    abstained: set[int] = dataclasses.field(default_factory=set)


class GuardedCutoff:
    """A job's policy. Where it fails, full sync takes its place for the rest of the job.

    Attributes:
        policy: The policy that is asked now.
        failure: What went wrong, in words; empty if nothing has.
    """

    def __init__(self, policy: CutoffPolicy) -> None:
        self.policy = policy
        self.failure = ""

    def decide(self, view: SliceView) -> Decision:
        try:
            decision = self.policy.decide(view)
            close, wait_until, *_ = decision
            if close or wait_until is None or view.now < wait_until < math.inf:
                return decision
            raise ValueError(
                f"The cutoff policy must return a deadline after the current time, {view.now}. "
                f"Received: wait_until={wait_until}."
            )
        except Exception as e:  # noqa: BLE001 - no policy is worth a job
            self.fail("decide", e)
            return self.policy.decide(view)

    def fail(self, what: str, error: Exception) -> None:
        """Lets full sync take over from a policy that could not do something."""
        if not self.failure:
            name = type(self.policy).__name__
            self.failure = f"{name} could not {what} ({type(error).__name__}: {error})"
            self.policy = FullSync()


class RoundState:
    """The state of the rounds, and what can be asked about it; see `Rounds`.

    Args:
        history_rounds: Results are kept for at least this many rounds that are over, as long as
            a worker that is still there has not done them.
        history_bytes: And for more, while they need at most this many bytes.
        min_workers: No slice closes while fewer workers than this can be in it.
        steps_ahead: By how many runs a worker may be ahead of the last result that it has.
        follows: Whether another shard is the coordinator.
        quorum: Who may go on without the others; by default anybody may.
        is_timed: Whether it is told how long the workers took.
        elastic: Whether the workers that are present share out the pieces of each batch.
        repeats: Whether they repeat incomplete rounds. In both cases, a worker that was cut off
            may count other all-reduces in a step, and will restore the others' state.
        pauses: Ends a policy's wait for late workers, if the others can repeat the round.

    Attributes:
        cutoff: The policy, or what has taken its place.
        roster: Who is there. After it has changed, `tick` is to be called.
        runs_over: How many runs have been done by some worker; runs end in order.
        runs_announced: How many of them workers have been told to be over.
        last_contributors: The workers that were in all slices of the last completed step.
        stalled: The workers that were late for the last round, and have sent nothing since.
        kept_from: The first run whose results are kept.
        kept_bytes: Size of all results that are kept, runs in progress included.
        exchanges: How many exchanges each run had that is over and kept.
        without_input: From which run on a worker has no input, as far as one has said so.
        finished: The workers whose scripts have ended the job. No slice waits for them.
        may_disagree: Whether a worker has reconnected, and so may have seen other attempts at a
            step. Until then, other shares or another number of all-reduces prove another program.
        awaits_absent: Whether the latest closed slice would have waited for an absent worker.
        plan: The plan for the round in progress, if there is one.
        wake_at: When to call `tick` if nothing arrives before, in seconds.
    """

    def __init__(
        self,
        num_workers: int,
        policy: CutoffPolicy,
        history_rounds: int = 4,
        history_bytes: int = 512 * 2**20,
        min_workers: int = 1,
        steps_ahead: int = 0,
        follows: bool = False,
        quorum: Quorum | None = None,
        is_timed: bool = True,
        elastic: bool = False,
        repeats: bool = False,
        pauses: PauseLimit | None = None,
    ) -> None:
        self.num_workers = num_workers
        self.replicas_to_aggregate = policy.replicas_to_aggregate(num_workers)
        self.counts = [WorkerCounts() for _ in range(num_workers)]
        self.examples = ExampleLedger(num_workers, self.replicas_to_aggregate, elastic)
        self.worker_times = WorkerTimes(num_workers)
        self.rounds = self.inherited_rounds = 0
        self.roster = Roster(num_workers)
        self.quorum = quorum or Quorum(num_workers, is_alone=True)
        self.cutoff, self.pauses = GuardedCutoff(policy), pauses
        # What a fixed policy has answered, which depends on nothing but how many contributions a
        # slice has, and can have. To ask it again takes a third of the time of a contribution.
        self._is_fixed = is_fixed(policy)
        self._decisions: dict[tuple[int, int], Decision] = {}
        self._min_workers = min_workers
        self.steps_ahead = steps_ahead
        self.follows = follows
        self._is_timed = is_timed
        self._repeats, self.may_disagree = repeats, False
        self._always_varies = elastic or (repeats and follows)
        # The last run that was over when a worker wanted one more exchange in it.
        self._too_short: int | None = None
        self.stalled: set[int] = set()
        self._compiling = CompilingWorkers()
        self._runs: dict[int, Run] = {}
        self.runs_over = 0
        self.runs_announced = 0
        self.last_contributors: frozenset[int] = frozenset()
        # The step after the last one that was abandoned, because a `fit` had failed.
        self._abandoned_until = 0
        self.without_input: dict[int, int] = {}
        self.finished: set[int] = set()
        self.awaits_absent = False
        # Those without input that count as zeros in a sum.
        self._counts_as_zeros: set[int] = set()
        # Changes whenever others can contribute than before, if the roster does not.
        self._version = 0
        self._positions = [0] * num_workers
        # How many runs workers that are further behind were told to be over.
        self._heard = [0] * num_workers
        # Workers that have yet to do the oldest run that is kept, as of those for which it is kept.
        self._behind: set[int] = set()
        self._readers: frozenset[int] = frozenset()
        self._history_rounds = history_rounds
        self._history_bytes = history_bytes
        self.kept_from = 0
        self.kept_bytes = 0
        self.exchanges: dict[int, int] = {}
        # With which learning rates the first worker has done each run that is kept.
        self._rates: dict[int, int] = {}
        self.wake_at = math.inf
        # When the last round was closed that is over, and its plan.
        self._closed_at = -math.inf
        self._plan_before: Plan | None = None
        self.plan: Plan | None = None

    # What is known.

    @property
    def furthest(self) -> int:
        """The run that the worker is in that is furthest."""
        return max(self._positions)

    @property
    def _has_varying_counts(self) -> bool:
        return self._always_varies or self.may_disagree

    @property
    def has_ended_early(self) -> bool:
        """Whether workers need more exchanges in a run that only lost workers have ended."""
        return self._too_short == max(map(self.position, self.roster.state_sources), default=-1)

    @property
    def last_plan(self) -> Plan | None:
        """The newest plan of a round that has begun."""
        return self.plan or self._plan_before

    def position(self, worker: int) -> int:
        """Returns the run that a worker is in or about to begin."""
        return self._positions[worker]

    def begun(self, worker: int) -> int:
        """Returns how many runs a worker has surely begun."""
        position = self._positions[worker]
        run = self._runs.get(position)
        return position + (run is not None and worker in run.arrivals)

    def missing(self, run: int) -> list[int]:
        """Returns the present workers that have sent nothing for a run that is not over.

        Workers that have said that nothing will come are not among them.
        """
        arrivals = self._runs[run].arrivals if run in self._runs else {}
        there = self.roster.expected | self.roster.counted
        return sorted(there - set(arrivals) - self._not_to_come(run))

    def lacking(self) -> list[int]:
        """Returns the workers of which some have to come back before the round can close."""
        if not self._are_enough():
            return sorted(set(range(self.num_workers)) - self.roster.counts_for_minimum)
        slices = self._runs[self.runs_over].slices if self.runs_over in self._runs else {}
        waiting = (state for state in slices.values() if state.on_absence == pb.WAIT)
        return sorted({w for state in waiting for w in self._missing_shares(self.runs_over, state)})

    def _missing_shares(self, run: int, state: SliceState) -> set[int]:
        """Returns the workers that have examples for a slice, but have not sent anything for it."""
        if state.on_absence == pb.SKIP or len(state.contributors) == self.num_workers:
            return set()
        if state.on_absence == pb.WAIT and self.finished:
            # The others take a last step or two, until they have learned that the job has ended.
            return set()
        missing = {*holders(state.shares, self.num_workers)} - state.withheld
        missing -= state.contributors.keys()
        return {worker for worker in missing if self.without_input.get(worker, math.inf) > run}

    def to_come(self, run: int) -> frozenset[int]:
        """Returns the workers from which values for a run may come, or have come."""
        absent = self._not_to_come(run)
        return self.roster.needed - absent if absent else self.roster.needed

    def _not_to_come(self, run: int) -> set[int]:
        absent = self._runs[run].abstained if run in self._runs else set()
        return absent | {w for w, first in self.without_input.items() if first <= run}

    def expected(self, key: SliceKey) -> frozenset[int]:
        """Returns the workers from which values for a slice may come, or have come."""
        state = self._find(key)
        return self.to_come(key.run) - (state.withheld | state.misfits if state else set())

    def lacks(self, worker: int, key: SliceKey) -> bool:
        """Returns whether a slice is open and does not have the values of a present worker."""
        state = self._find(key)
        if key.run < self.runs_over or worker not in self.roster.expected:
            return False
        return state is None or not (state.closed or worker in state.contributors)

    def is_open(self, worker: int, key: SliceKey, spec: SliceSpec) -> bool:
        """Returns whether values of a worker are to be expected in a slice, as far as is known."""
        state = self._find(key)
        is_known = key.slice < spec.num_slices if state is None else state.spec == spec
        return is_known and key.run == self._positions[worker] and self.lacks(worker, key)

    def arrived(self, run: int) -> int:
        """Returns how many workers have sent something for a run that is not over."""
        return len(self._runs[run].arrivals) if run in self._runs else 0

    @property
    def open_run(self) -> int:
        """The first run of which nothing is closed."""
        closed = [n for n, r in self._runs.items() if any(s.closed for s in r.slices.values())]
        return max(self.runs_over, max(closed, default=-1) + 1)

    def end(self, run: int) -> int:
        """Returns where all can end when one worker wants to end after `run` runs.

        Whoever has some result of the last round in which something is closed may be computing for
        the next one, and nobody can have begun the one after that. Where updates are made in the
        next run, a worker may be one run further.
        """
        return max(run, max(self.open_run, self.furthest) + 1 + self.steps_ahead)

    def _are_enough(self, contributors: Iterable[int] = ()) -> bool:
        """Returns whether enough workers are there, or in a slice already, to close it."""
        if not self.quorum.is_alone and not self.quorum.allows(self.roster.voting):
            return False
        return len(self.roster.counts_for_minimum.union(contributors)) >= self._min_workers

    def _is_known(self, contributors: Collection[int]) -> bool:
        """Returns whether most members know that the last round is over.

        Else a few that are cut off could go on alone, where few are enough to close a round. Only
        the coordinator checks this, because it has a slice of every all-reduce.
        """
        if 2 * len(contributors) > self.num_workers or self.quorum.is_alone or self.follows:
            return True
        runs = map(max, self._positions, self._heard)
        known = {worker for worker, run in enumerate(runs) if run >= self.runs_announced}
        # Who gives its state to a worker can do so only when the round is over.
        return self.quorum.allows(known | (self.roster.responsive - self.roster.state_sources))

    def set_sparse_size(self, key: SliceKey, nbytes: int) -> None:
        """Counts a closed slice towards `history_bytes` by its rows, not by the whole table."""
        state = self._find(key)
        if state is not None and state.closed:
            self.kept_bytes += nbytes - state.nbytes
            state.sparse_bytes = nbytes

    def _find(self, key: SliceKey) -> SliceState | None:
        return self._runs[key.run].slices.get(key) if key.run in self._runs else None

    def _evict(self, worker: int) -> tuple[int, ...]:
        """Forgets runs that nobody needs when a worker has done one, or that are too many."""
        evicted = []
        self._behind.discard(worker)
        while self.kept_from < self.runs_over:
            oldest, readers = self.kept_from, self.roster.needs_results
            if not self._behind or readers is not self._readers:
                self._readers = readers
                self._behind = {w for w in readers if self._positions[w] <= oldest}
            is_much = self.kept_bytes > self._history_bytes or len(self.exchanges) > _MOST_RUNS
            # No more of them are counted than matter: there may be many, and this is done often.
            newest = filter(None, reversed(self.exchanges.values())) if is_much else iter(())
            is_more = next(itertools.islice(newest, self._history_rounds, None), None) is not None
            if self._behind and not is_more:
                break
            run = self._runs.pop(oldest, None)
            if run is not None:
                self.kept_bytes -= sum(state.nbytes for state in run.slices.values())
            del self.exchanges[oldest]
            self._rates.pop(oldest, None)
            self.kept_from += 1
            evicted.append(oldest)
        return tuple(evicted)
