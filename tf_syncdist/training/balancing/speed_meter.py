"""Estimates how long one worker would need for a whole global batch. No I/O or clocks."""

import collections
import statistics

_KEPT_STEPS = 256
_MIN_STEPS = 3
# The speed has changed if the last steps differ from the median by this factor.
_JUMP = 1.8
# A backward pass takes about twice as long as the forward pass.
_FORWARD_FRACTION = 1 / 3


class SpeedMeter:
    """Collects the compute times of the current epoch. An estimate of 0 means unknown."""

    def __init__(self) -> None:
        self._seconds: collections.deque[float] = collections.deque(maxlen=_KEPT_STEPS)

    def add(self, seconds: float, fraction: float) -> None:
        """Records a step that has computed `fraction` of a batch, without its waits for peers."""
        if seconds > 0 and fraction > 0:
            self._seconds.append(seconds / fraction)

    def reset(self) -> None:
        self._seconds.clear()

    @property
    def batch_seconds(self) -> float:
        """The typical time for a training batch."""
        return statistics.median(self._seconds) if len(self._seconds) >= _MIN_STEPS else 0.0

    @property
    def forward_seconds(self) -> float:
        """The time for a forward pass right now, which follows a sudden change of the load."""
        usual = self.batch_seconds
        if not usual:
            return 0.0
        before, last = self._seconds[-2], self._seconds[-1]
        if last > _JUMP * usual:
            usual = last
        # One fast step proves nothing, because the last batch of an epoch may be small.
        elif _JUMP * max(before, last) < usual:
            usual = max(before, last)
        return _FORWARD_FRACTION * usual
