"""The learned cutoff: each round is closed where most contributions per second are predicted."""

import dataclasses
import os
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.cutoff.planning import (
    Decision,
    Plan,
    PlannedPolicy,
    RoundTimes,
    SliceView,
    check,
    check_integer,
    check_min_fraction,
    check_min_gain,
    least_count,
)
from tf_syncdist.cutoff.policies.count_choice import CountChoice
from tf_syncdist.cutoff.policies.time_limit import best_limit, decide_by_limit
from tf_syncdist.cutoff.predictors import models
from tf_syncdist.cutoff.predictors.last_rounds import LastRounds
from tf_syncdist.cutoff.predictors.markov import Chains, Markov
from tf_syncdist.cutoff.predictors.models import RunTimeModel
from tf_syncdist.cutoff.predictors.network import Network, Weights
from tf_syncdist.cutoff.predictors.predictor import Experts, Predictor
from tf_syncdist.cutoff.predictors.since_change import RoundsSinceChange
from tf_syncdist.cutoff.predictors.smoothing import Smoother
from tf_syncdist.cutoff.traces import Recorder, Trace

# Minimum length of a trace for training.
LEAST_ROUNDS = 100
_KNOWN_TIMES = 3000

# How many of the past are shown to a new model.
_PAST_ROUNDS = 50

_MOST_ROUNDS = 4000

# A model is trained anew when there are four times as many rounds, or so many more.
_MOST_BETWEEN = 20_000


@dataclasses.dataclass(frozen=True)
class LearnedCutoff(PlannedPolicy):
    """Predicts the workers' step times and picks the cutoff with the highest throughput.

    The policy samples all workers' next step times jointly to estimate the time of each arrival. A
    round closes at the c-th arrival, where c maximizes `c / E[time]`. The same samples give a time
    limit, after which further waiting is expected to lower the throughput. It hides delays that
    were not predicted, and later rounds do not wait for that worker until it responds again.

    With `worker_shares="auto"`, nothing is dropped. The job then learns how long to wait for a late
    worker before the others compute its part, and `min_fraction`, which counts examples, is the
    only argument that applies.

    Otherwise it uses whichever of four predictors has recently been most accurate: a deep Markov
    model, hidden Markov chains, a smoother, or the times of recent rounds. The first two are
    trained on the job's own rounds in a low-priority process. The others need only one round.

    A trained model identifies workers by index, so it is ignored in a job with a different number
    of workers. A worker that leaves is excluded from predictions until it rejoins.

    Args:
        model: File written by `python -m tf_syncdist.train_cutoff`, which the aggregator reads.
            Prefer `LearnedCutoff.load`, which validates the file immediately. Default: `None`.
        warmup_rounds: Number of rounds before the first training, at least 100. The model is
            retrained when the round count quadruples, or after 20,000 more rounds. Default: 500.
        min_fraction: Minimum fraction of workers to wait for, in (0, 1]. Raise it if updates from
            few workers are too noisy. Default: 0.25.
        seed: Non-negative seed for training and sampling. Default: 0.
        min_gain: Gradients are dropped only if that is expected to raise the throughput by this
            fraction, counting the time between rounds. `None` selects the paper's rule, which
            drops for any gain within the round and has no time limit. Default: 0.1.

    Raises:
        ValueError: If an argument has the wrong type or is out of range.

    Example:

    >>> import numpy as np
    >>> from tf_syncdist.cutoff import LearnedCutoff, RoundTimes
    >>> planner = LearnedCutoff().planner(num_workers=3)
    >>> planner.observe(RoundTimes(0, np.array([1.0, 1.1, 5.0]), 5.0, np.ones(3, bool)))
    >>> plan = planner.plan()
    >>> plan.count, plan.expected_seconds, plan.reason
    (2, 1.1, 'predicted by the last rounds')

    References:
        Teng, Wood: High Throughput Synchronous Distributed SGD, arXiv 1803.04209; sections 3 and 4.
    """

    model: str | None = None
    warmup_rounds: int = 500
    min_fraction: float = 0.25
    seed: int = 0
    min_gain: float | None = 0.1

    def __post_init__(self) -> None:
        is_path = isinstance(self.model, str) and self.model != ""
        check(is_path or self.model is None, "model", self.model, "the path of a file, or None")
        check_integer("warmup_rounds", self.warmup_rounds, LEAST_ROUNDS)
        check_integer("seed", self.seed, 0)
        check_min_fraction(self.min_fraction)
        check_min_gain(self.min_gain)

    @classmethod
    def load(cls, path: str | os.PathLike, **arguments: Any) -> LearnedCutoff:
        """Creates the policy with a pretrained step time model.

        Args:
            path: File written by `python -m tf_syncdist.train_cutoff`. It must exist at the same
                path on the host of the first aggregator.
            **arguments: Other arguments of `LearnedCutoff`.

        Raises:
            RunTimeModelError: If the file is missing, corrupt, not a model or in an unsupported
                format version.
        """
        models.load(path)
        return cls(os.path.abspath(path), **arguments)

    def decide(self, view: SliceView) -> Decision:
        """Closes a slice at the planned count, or with fewer contributions at the time limit."""
        decision, plan = super().decide(view), view.plan
        if decision.close or plan is None or plan.limit_seconds is None:
            return decision
        least = least_count(self.min_fraction, view.num_workers)
        if view.contributions < least:
            return decision._replace(ask_at=least)
        return decide_by_limit(view, plan.count, plan.limit_seconds, self.min_gain or 0.0)

    def planner(self, num_workers: int) -> LearnedPlanner:
        """Returns a new planner, with the pretrained model if there is one.

        Raises:
            RunTimeModelError: If the file of the model cannot be used.
        """
        model = None if self.model is None else models.load(self.model)
        return LearnedPlanner(self, num_workers, model)


def untrained(
    num_workers: int, seed: int = 0, sees_late_workers: bool = False
) -> dict[str, Predictor]:
    """Returns the step time predictors that need no training, by name.

    With `sees_late_workers`, the observed rounds contain estimates of late workers' times.
    """
    # With few workers, estimating the tail of the distribution takes a longer window.
    window = min(200, max(10, _KNOWN_TIMES // num_workers))
    last = RoundsSinceChange(window) if sees_late_workers else LastRounds(window)
    return {"the last rounds": last, "the smoother": Smoother(num_workers, seed)}


def trained(weights: Weights | None, chains: Chains, seed: int = 0) -> dict[str, Predictor]:
    """Returns the step time predictors that use a trained model, by name."""
    found: dict[str, Predictor] = {"the hidden Markov chains": Markov(chains, seed)}
    if weights is not None:
        found["the network"] = Network(weights, seed)
    return found


class Lesson(NamedTuple):
    """What a model is to be trained on; the same job gives the same ones."""

    trace: Trace
    seed: int


class LearnedPlanner:
    """Predicts, and says when a model is to be trained.

    It does not train by itself, because that takes a minute and TensorFlow. Whoever feeds it asks
    for a `lesson` after each round, goes on meanwhile, and gives the model to `use`, if one comes
    of it.
    """

    def __init__(
        self, policy: LearnedCutoff, num_workers: int, model: RunTimeModel | None = None
    ) -> None:
        self._policy = policy
        self._num_workers = num_workers
        self._least = least_count(policy.min_fraction, num_workers)
        self._choice = CountChoice(policy.min_gain)
        self._note = ""
        self._recorder = Recorder(num_workers, max(_MOST_ROUNDS, policy.warmup_rounds))
        self._experts = Experts(untrained(num_workers, policy.seed, policy.min_gain is not None))
        self._present = np.ones(num_workers, bool)
        self._rounds = 0
        self._lesson_at = policy.warmup_rounds
        if model is not None and model.num_workers == num_workers:
            self.use(model)
        elif model is not None:
            self._note = f"; the model is for {model.num_workers} workers, not {num_workers}"

    def observe(self, times: RoundTimes) -> None:
        if np.isnan(times.seconds).all():
            return
        times = self._choice.observe(times)
        self._recorder.observe(times)
        self._experts.observe(times)
        self._present = times.present | ~np.isnan(times.seconds)
        self._rounds += 1

    def plan(self) -> Plan:
        if not self._rounds:
            return Plan(self._num_workers, None, f"no round has completed yet{self._note}")
        arrivals = np.sort(self._experts.samples(self._present), axis=1)
        order = arrivals.mean(axis=0, dtype=np.float64)
        if not np.isfinite(order).all():
            raise FloatingPointError(
                "The step time model predicted a non-finite value: "
                f"{order[~np.isfinite(order)][0]} from {self._experts.followed}."
            )
        reason = f"predicted by {self._experts.followed}{self._note}"
        count = self._choice.choose(order, self._least)
        min_gain = self._policy.min_gain
        if min_gain is None:
            return Plan(count, float(order[count - 1]), reason)
        settings = self._least, self._choice.gap_seconds, min_gain
        limit = best_limit(arrivals[:, :count], *settings)
        if count < len(order):
            # A lower count drops gradients in every round, and a limit only after a delay.
            for_all = best_limit(arrivals, *settings)
            if limit.throughput <= (1 + min_gain) * for_all.throughput:
                count, limit = len(order), for_all
        return Plan(count, limit.expected_seconds, reason, limit.seconds)

    def lesson(self) -> Lesson | None:
        """Returns what a model is to be trained on now, each once; `None` most of the time."""
        if self._rounds < self._lesson_at:
            return None
        self._lesson_at += min(3 * self._rounds, _MOST_BETWEEN)
        return Lesson(self._recorder.trace(), self._policy.seed)

    def use(self, model: RunTimeModel) -> None:
        """Takes a model among those that predict, in place of the one before."""
        found = trained(model.weights, model.chains, self._policy.seed)
        self._experts.add(found, self._recorder.last(_PAST_ROUNDS))
