"""What `LearnedCutoff` becomes in a job with automatic shares: a time limit that hides pauses.

The shares give a slow worker less to do. A cutoff that planned to drop that worker, or whose limit
were shorter than its usual step, would discard the examples that the shares are about to save.
"""

import dataclasses

import numpy as np

from tf_syncdist.cutoff.planning import Decision, Plan, RoundTimes, SliceView
from tf_syncdist.cutoff.policies.learned import LearnedCutoff, LearnedPlanner
from tf_syncdist.cutoff.policies.time_limit import best_limit
from tf_syncdist.cutoff.predictors import models
from tf_syncdist.cutoff.predictors.models import RunTimeModel


@dataclasses.dataclass(frozen=True, repr=False)
class PauseLimit(LearnedCutoff):
    """Waits for the whole batch until the learned time limit. Its `SliceView` counts shares."""

    def __repr__(self) -> str:
        return repr(LearnedCutoff(**self.get_config()))

    def decide(self, view: SliceView) -> Decision:
        plan = view.plan and view.plan._replace(count=view.num_workers)
        return super().decide(view._replace(plan=plan))

    def planner(self, num_workers: int) -> PausePlanner:
        model = None if self.model is None else models.load(self.model)
        return PausePlanner(self, num_workers, model)


class PausePlanner(LearnedPlanner):
    """Plans only a limit, and forgets its times when the shares change."""

    def __init__(self, policy: PauseLimit, num_workers: int, model: RunTimeModel | None) -> None:
        super().__init__(policy, num_workers, model)
        self._shares: tuple[int, ...] = ()

    def observe(self, times: RoundTimes) -> None:
        if times.shares != self._shares:
            self._shares = times.shares
            self._forget()
        super().observe(times)

    def _plan_for(self, arrivals: np.ndarray, order: np.ndarray, reason: str) -> Plan:
        settings = self._choice.gap_seconds, self._policy.min_gain or 0.0
        limit = best_limit(arrivals, self._least, *settings, awaits_slowest=True)
        return Plan(len(order), limit.expected_seconds, reason, limit.seconds)
