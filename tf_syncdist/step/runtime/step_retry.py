"""Lets a worker compute a step again after its graph has failed. No I/O, clocks or TensorFlow."""

import collections
from collections.abc import Sequence

import numpy as np

from tf_syncdist.propagation.slices import ExchangePlan
from tf_syncdist.step.runtime.step_machine import Mode, Phase, Step


class StepRetry:
    """Keeps the results of the all-reduces before the gradients', which the job cannot repeat.

    Attributes:
        is_wanted: Whether the caller may retry the next step. Otherwise nothing is kept.
        is_due: Whether the next call of the graph continues the step in progress.
    """

    def __init__(self) -> None:
        self.is_wanted = self.is_due = False
        self._kept: list[list[np.ndarray]] = []
        self._to_repeat: collections.deque[list[np.ndarray]] = collections.deque()

    def begin_step(self) -> None:
        self._kept.clear()
        self._to_repeat.clear()

    def record(self, step: Step, plan: ExchangePlan, sums: Sequence[np.ndarray]) -> None:
        """Records the result of an all-reduce, which `step` already counts."""
        site = step.site
        if not self.is_wanted or site is None or len(site.updates) != 1:
            return
        # After the gradients' all-reduce, the optimizer may have begun its update.
        ((_, variables),) = site.updates
        if len(plan.specs) < len(variables) and step.sums.all_reduces < len(site.exchanges):
            self._kept.append([np.array(each) for each in sums])

    def prepare(self, step: Step) -> bool:
        """Returns whether a step that has failed midway has not updated any variable yet."""
        is_computing = step.phase is Phase.RUNNING and step.mode in (Mode.COMPUTE, Mode.CONTINUE)
        has_all_results = len(self._kept) == step.sums.all_reduces
        self.is_due = is_computing and has_all_results and step.previous is None
        self._to_repeat = collections.deque(self._kept if self.is_due else ())
        return self.is_due

    @property
    def repeats_result(self) -> bool:
        """Whether the graph's next all-reduce was completed in an earlier attempt."""
        return bool(self._to_repeat)

    def take_result(self) -> list[np.ndarray]:
        # TensorFlow may compute in place.
        return [np.array(each) for each in self._to_repeat.popleft()]
