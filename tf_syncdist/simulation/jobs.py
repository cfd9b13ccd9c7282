"""A job without machines: run-times go in, the rounds that a service would have come out."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.aggregation.rounds.round_events import Closed, Outcome, SliceKey, SliceSpec
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.cutoff.planning import CutoffPolicy, Plan, Planner
from tf_syncdist.cutoff.policies.learned import Lesson
from tf_syncdist.cutoff.predictors.models import RunTimeModel
from tf_syncdist.simulation.host_pauses import HostPauses, PauseSchedule

# All values of a worker arrive at once.
_SPEC = SliceSpec(num_slices=1, dtype="float32", elements=1, layout=0)


class SimulatedJob(NamedTuple):
    """What a simulated job did.

    Where workers give a part of their microbatches, that part of a worker counts.

    Args:
        contributions: [rounds]. How many workers each update was made of.
        round_seconds: float64, [rounds]. How long each round lasted.
        contributed: [num_workers]. For how many rounds each worker's values were used.
        dropped: [num_workers]. For how many it computed and was late, or left its work out.
        skipped: [num_workers]. For how many it did not compute, busy with an older one.
        reason: What the policy said when the last round was closed.
    """

    contributions: np.ndarray
    round_seconds: np.ndarray
    contributed: np.ndarray
    dropped: np.ndarray
    skipped: np.ndarray
    reason: str

    @property
    def throughput(self) -> float:
        return float(self.contributions.sum() / self.round_seconds.sum())


def simulate(
    seconds: np.ndarray,
    policy: CutoffPolicy,
    late_workers_stay_busy: bool = False,
    first_round: int = 0,
    train: Callable[[Lesson], RunTimeModel] | None = None,
    pauses: HostPauses | None = None,
) -> SimulatedJob:
    """Runs a job whose workers take known times.

    Args:
        seconds: float64, [rounds, num_workers]. How long each worker needs for each round, above 0
            and finite.
        late_workers_stay_busy: Whether a late worker computes on to the end, as a real one does,
            and takes part again in the round that is open then. By default it begins the next
            round together with the others, which is what most of the literature computes.
        first_round: The outcome is that of the rounds from this one on. The ones before it only
            teach the policy.
        train: Trains the models that `LearnedCutoff` wants, between two rounds. Without it none is
            trained.
        pauses: Pauses of whole hosts, in addition to `seconds`.

    Example:

    >>> import numpy as np
    >>> from tf_syncdist.cutoff import BackupWorkers
    >>> outcome = simulate(np.array([[1.0, 2.0, 9.0]] * 10), BackupWorkers(1))
    >>> outcome.throughput, outcome.dropped.tolist()
    (1.0, [0, 0, 10])
    >>> outcome = simulate(np.array([[1.0, 2.0, 9.0]] * 10), BackupWorkers(1), True)
    >>> outcome.dropped.tolist(), outcome.skipped.tolist()
    ([0, 0, 2], [0, 0, 6])
    """
    return _Job(seconds, policy, late_workers_stay_busy, train, pauses).run(first_round)


class _Job:
    """The workers of a job, one round after the other.

    A worker is *busy* while it computes for a round that is over.
    """

    def __init__(
        self,
        seconds: np.ndarray,
        policy: CutoffPolicy,
        stay_busy: bool,
        train: Callable[[Lesson], RunTimeModel] | None,
        pauses: HostPauses | None,
    ) -> None:
        self._pauses = PauseSchedule(pauses) if pauses else None
        # Each round adds its pauses to its own row.
        self._seconds = seconds.astype(np.float64) if pauses else seconds
        self._stay_busy = stay_busy
        num_workers = seconds.shape[1]
        self._rounds = Rounds(num_workers, policy)
        self._planner: Planner | None = policy.planner(num_workers)
        self._train = train
        # Only a simulator can tell a policy when everybody will be in.
        self._foresee: Callable[[np.ndarray], Plan] | None = getattr(policy, "foresee", None)
        self._now = 0.0
        # For busy workers: until when, which is in the past for others, and with which run.
        self._busy_until = np.zeros(num_workers)
        self._busy_with = np.full(num_workers, -1)

    def run(self, first_round: int) -> SimulatedJob:
        contributions, lengths = [], []
        for run in range(len(self._seconds)):
            if run == first_round:
                before = self._outcomes()
            closed, length = self._round(run)
            contributions.append(len(closed.contributors))
            lengths.append(length)
            if self._train is not None and run + 1 < len(self._seconds):
                self._teach(self._planner, self._train)
        contributed, late, replayed, _ = self._outcomes() - before
        return SimulatedJob(
            np.array(contributions[first_round:]),
            np.array(lengths[first_round:]),
            contributed,
            late,
            replayed,
            closed.reason,
        )

    @staticmethod
    def _teach(planner: Any, train: Callable[[Lesson], RunTimeModel]) -> None:
        """Has a model trained at once if the planner is one that wants some."""
        lesson = planner.lesson() if hasattr(planner, "lesson") else None
        if lesson is not None:
            planner.use(train(lesson))

    def _outcomes(self) -> np.ndarray:
        """Returns how often each `Outcome`, in their order, has been that of each worker."""
        return np.array([[c.outcomes[outcome] for c in self._rounds.counts] for outcome in Outcome])

    def _round(self, run: int) -> tuple[Closed, float]:
        """Returns how a round was closed, and how long it took."""
        starts = np.maximum(self._busy_until, self._now)
        if self._pauses:
            self._seconds[run] = self._pauses.step_seconds(starts, self._seconds[run])
        arrivals = starts + self._seconds[run]
        if self._planner:
            self._rounds.set_plan(run, self._planner.plan(), self._now)
        if self._foresee is not None:
            self._rounds.set_plan(run, self._foresee(arrivals - self._now), self._now)
        closed, closed_at = self._until_closed(run, arrivals)
        if self._rounds.cutoff.failure:
            raise RuntimeError(self._rounds.cutoff.failure)
        if self._pauses:
            closed_at = self._pauses.aggregated_at(closed_at)
        length, self._now = closed_at - self._now, closed_at
        self._finish(run, closed.contributors, arrivals)
        return closed, length

    def _until_closed(self, run: int, arrivals: np.ndarray) -> tuple[Closed, float]:
        rounds, key, took = self._rounds, SliceKey(run, 0, 0), self._seconds[run].tolist()
        # Busy workers come back first, as ~worker, and then arrive with the values of this round.
        busy = np.flatnonzero(self._busy_with >= 0)
        workers = np.concatenate((~busy, np.arange(len(arrivals))))
        times = np.concatenate((np.maximum(self._busy_until[busy], self._now), arrivals))
        order = np.argsort(times, kind="stable")
        asked = -math.inf
        for worker, at in zip(workers[order].tolist(), times[order].tolist(), strict=True):
            while asked < rounds.wake_at <= at:
                asked = rounds.wake_at
                if closed := rounds.tick(asked):
                    return closed[0], asked
            if worker < 0:
                self._return_late(~worker)
                continue
            if closed := rounds.contribute(worker, key, _SPEC, at, took[worker]).closed:
                return closed[0], at
        raise RuntimeError(
            f"The policy {rounds.cutoff.policy!r} did not close round {run}, although all "
            f"{rounds.num_workers} workers contributed."
        )

    def _return_late(self, worker: int) -> None:
        """Lets a busy worker come back: its values are late, and it catches up."""
        rounds = self._rounds
        run, at = int(self._busy_with[worker]), float(self._busy_until[worker])
        self._busy_with[worker] = -1
        took = float(self._seconds[run, worker])
        rounds.contribute(worker, SliceKey(run, 0, 0), _SPEC, at, took)
        rounds.finish(worker, run, 1, Outcome.LATE)
        for missed in range(run + 1, rounds.runs_over):
            rounds.finish(worker, missed, 1, Outcome.REPLAYED)

    def _finish(self, run: int, contributors: tuple[int, ...], arrivals: np.ndarray) -> None:
        finish = self._rounds.finish
        for worker in contributors:
            for times in finish(worker, run, 1, Outcome.CONTRIBUTED).times:
                if self._planner is not None:
                    self._planner.observe(times)
        late = self._busy_with < 0
        late[list(contributors)] = False
        if self._stay_busy:
            self._busy_with[late] = run
            self._busy_until[late] = arrivals[late]
        else:
            for worker in np.flatnonzero(late).tolist():
                finish(worker, run, 1, Outcome.LATE)
