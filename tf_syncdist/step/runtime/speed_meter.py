"""Estimates how long one worker would need for a whole global batch. No I/O or clocks."""

import collections
import statistics

# With fewer steps, one that includes compilation could decide the median.
_MIN_STEPS = 3
# The speed has changed if the last steps differ from the median by this factor.
_JUMP = 1.8
# A backward pass takes about twice as long as the forward pass.
FORWARD_FRACTION = 1 / 3


class SpeedMeter:
    """Collects the compute times of recent steps. An estimate of 0 means unknown."""

    def __init__(self, kept_steps: int = 256) -> None:
        self._seconds: collections.deque[float] = collections.deque(maxlen=kept_steps)
        self._steps = 0

    def add(self, seconds: float, fraction: float) -> None:
        """Records a step that has computed `fraction` of a batch, without its waits for peers."""
        if seconds > 0 and fraction > 0:
            self._seconds.append(seconds / fraction)
            self._steps += 1

    def discount(self, factor: float) -> None:
        """Scales the estimate, and gives it only the weight of a single step."""
        if seconds := self.batch_seconds:
            self._seconds.clear()
            self._seconds.append(factor * seconds)

    def reset(self) -> None:
        self._seconds.clear()
        self._steps = 0

    @property
    def batch_seconds(self) -> float:
        """The typical time for a training batch."""
        return statistics.median(self._seconds) if self._steps >= _MIN_STEPS else 0.0

    @property
    def forward_seconds(self) -> float:
        """The time for a forward pass right now, which follows a sudden change of the load."""
        usual = self.batch_seconds
        if len(self._seconds) < _MIN_STEPS:
            return FORWARD_FRACTION * usual
        before, last = self._seconds[-2], self._seconds[-1]
        if last > _JUMP * usual:
            usual = last
        # One fast step proves nothing, because the last batch of an epoch may be small.
        elif _JUMP * max(before, last) < usual:
            usual = max(before, last)
        return FORWARD_FRACTION * usual
