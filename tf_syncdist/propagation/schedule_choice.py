"""Chooses the schedule of `NetworkPropagation` and `AutoPropagation` from step times. No I/O.

Large buckets cost the least CPU time, and the *layered* schedule hides a slow link. A job starts
with large buckets, and tries layers if it waits long for its all-reduces. The step time then
decides, because a wait may also be CPU time, which no schedule hides. A layered job takes a single
step with large buckets, a *probe*, at growing intervals, in case its link has become fast.
"""

import collections
import statistics
from typing import NamedTuple

# The estimated CPU time of one more slice, on a worker and its aggregator.
_SLICE_SECONDS = 0.001
# Layers are tried if most of the recent steps promise the first gain, or one of them the second.
_MIN_GAIN, _CLEAR_GAIN = 0.03, 0.25
_RECENT_STEPS = 3
_TRIAL_STEPS = 5
# The first layered steps can be slow, for example because they are the first to run a deferred
# update. So a trial that promises a clear gain cannot fail before it has had this many steps.
_LONG_TRIAL_STEPS = 16
# If no trial has started by this step, large buckets count as chosen.
_SETTLED_STEP = 16
# The initial and the longest interval between probes, and between unsuccessful trials.
_PROBE_STEPS, _RETRY_STEPS = (32, 512), (64, 4096)


class ScheduleChange(NamedTuple):
    """A switch of the schedule, which takes effect at `step`."""

    step: int
    is_layered: bool


class StepCost(NamedTuple):
    """One worker's measurements of a step.

    Attributes:
        seconds: The duration of the step.
        wait_seconds: The part of it in which the worker waited for the all-reduce.
        extra_slices: How many more slices the layered schedule has.
    """

    seconds: float
    wait_seconds: float
    extra_slices: int

    @property
    def promised_gain(self) -> float:
        """The fraction of a step with large buckets that layers could save, net of their cost."""
        hidden = min(self.wait_seconds, self.seconds - self.wait_seconds)
        return (hidden - self.extra_slices * _SLICE_SECONDS) / max(self.seconds, 1e-9)


class ScheduleChoice(NamedTuple):
    """A schedule that is neither a trial nor a probe, with the measurements that justify it."""

    is_layered: bool
    large: StepCost
    layered_seconds: float | None = None

    @property
    def reason(self) -> str:
        seconds, wait, slices = self.large
        if self.layered_seconds is None:
            layered = f"{slices} more slice(s) would cost {slices * _SLICE_SECONDS:.3f} s"
        else:
            layered = f"with priorities, it takes {self.layered_seconds:.3f} s"
        return (
            f"each step takes {seconds:.3f} s in large buckets, of which {wait:.3f} s are spent "
            f"waiting for the network; {layered}"
        )


class ScheduleChooser:
    """The coordinator's choice. After a failover, a new one continues from the job's schedule."""

    def __init__(self) -> None:
        self.choice: ScheduleChoice | None = None
        # The step whose reports are arriving, whether it is layered, and those reports.
        self._step, self._is_layered, self._reports = 0, False, list[StepCost]()
        self._large = collections.deque[StepCost](maxlen=_RECENT_STEPS)
        self._layered = collections.deque[StepCost](maxlen=_TRIAL_STEPS)
        # During a trial, the step with large buckets that it has to beat.
        self._to_beat: StepCost | None = None
        self._probe_interval, self._retry_interval = _PROBE_STEPS[0], _RETRY_STEPS[0]
        self._probe_at: int | None = None
        # After an unsuccessful trial: the step of the next one, and a wait that justifies it now.
        self._retry_at, self._retry_wait = 0, 0.0

    def add(self, step: int, is_layered: bool, cost: StepCost, num_workers: int) -> None:
        """Records a worker's report of a step to which `num_workers` may contribute."""
        if step < self._step:
            return
        if step > self._step:
            self._close_step()
        self._step, self._is_layered = step, is_layered
        self._reports.append(cost)
        if len(self._reports) >= num_workers:
            self._close_step()

    def _close_step(self) -> None:
        if self._reports:
            # The others have also waited for this worker, not only for the network.
            last = min(self._reports, key=lambda cost: cost.wait_seconds)
            (self._layered if self._is_layered else self._large).append(last)
            self._step, self._reports = self._step + 1, []

    def changes(self, latest: ScheduleChange, first_step: int) -> list[ScheduleChange]:
        """Returns the changes to add to the job's schedule.

        Args:
            latest: The last change so far.
            first_step: The first step that no worker can have started.
        """
        if first_step <= latest.step:
            return []
        if latest.is_layered:
            return self._from_layers(first_step, layered_steps=first_step - latest.step)
        return self._to_layers(first_step)

    def _to_layers(self, step: int) -> list[ScheduleChange]:
        promising = [cost for cost in self._large if cost.promised_gain > _MIN_GAIN]
        if promising and promising[-1].promised_gain > _CLEAR_GAIN:
            typical = promising[-1]
        elif 2 * len(promising) > _RECENT_STEPS:
            typical = min(promising, key=lambda cost: cost.wait_seconds)
        else:
            if self._large and step >= _SETTLED_STEP:
                self.choice = self.choice or ScheduleChoice(False, self._large[-1])
            return []
        if step < self._retry_at and typical.wait_seconds < self._retry_wait:
            return []
        self._to_beat = typical
        return self._switch(step, is_layered=True)

    def _from_layers(self, step: int, layered_steps: int) -> list[ScheduleChange]:
        if len(self._layered) < _TRIAL_STEPS:
            return []
        seconds = statistics.median(cost.seconds for cost in self._layered)
        wait = statistics.median(cost.wait_seconds for cost in self._layered)
        to_beat = self._to_beat
        # Layers never wait much longer, unless the link has become slower in the meantime.
        if to_beat is not None and seconds >= to_beat.seconds and wait < 2 * to_beat.wait_seconds:
            if to_beat.promised_gain > _CLEAR_GAIN and layered_steps < _LONG_TRIAL_STEPS:
                return []
            self._retry_at, self._retry_wait = step + self._retry_interval, 2 * to_beat.wait_seconds
            self._retry_interval = min(2 * self._retry_interval, _RETRY_STEPS[1])
            self.choice, self._to_beat = ScheduleChoice(False, to_beat, seconds), None
            return self._switch(step, is_layered=False)
        if to_beat is not None:
            self.choice, self._to_beat = ScheduleChoice(True, to_beat, seconds), None
        probe = self._large.pop() if self._large else None
        if probe is not None and (probe.seconds < seconds or probe.promised_gain <= _MIN_GAIN):
            self._probe_interval = _PROBE_STEPS[0]
            self.choice = ScheduleChoice(False, probe, seconds)
            return self._switch(step, is_layered=False)
        if self._probe_at is None:
            self._probe_at = step + self._probe_interval
        if step < self._probe_at:
            return []
        self._probe_interval, self._probe_at = min(2 * self._probe_interval, _PROBE_STEPS[1]), None
        return [ScheduleChange(step, False), ScheduleChange(step + 1, True)]

    def _switch(self, step: int, is_layered: bool) -> list[ScheduleChange]:
        """Changes the schedule, and ignores the steps that are already under way."""
        self._large.clear()
        self._layered.clear()
        self._step, self._reports, self._probe_at = step, [], None
        return [ScheduleChange(step, is_layered)]
