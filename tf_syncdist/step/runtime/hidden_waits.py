"""Estimates how much of the wait for a deferred update overlapped with computation. No clocks."""

from tf_syncdist.step.runtime.speed_meter import FORWARD_FRACTION


class HiddenWaits:
    """Keeps waits that cost no time out of the job's report.

    While one thread waits for a later layer's result, the earlier layers compute. TensorFlow does
    not report when they stall, so the overlap is bounded by the length of the forward pass. That is
    estimated from the backward pass, which never waits.
    """

    def __init__(self) -> None:
        self._forward_seconds = self._later_waits = 0.0
        self._is_first_bucket = True

    def add_step(self, seconds: float, includes_forward: bool) -> None:
        """Records the time from a step's start, or from its last wait, to its last gradient."""
        share = 1.0 if includes_forward else 1 - FORWARD_FRACTION
        self._forward_seconds = seconds * FORWARD_FRACTION / share

    def add_wait(self, seconds: float) -> None:
        """Records the wait for one bucket. Nothing can be computed before the first one."""
        self._later_waits += 0.0 if self._is_first_bucket else seconds
        self._is_first_bucket = False

    def take(self) -> float:
        """Returns the hidden part of an update's waits, and starts the next update."""
        hidden = min(self._later_waits, self._forward_seconds)
        self._later_waits, self._is_first_bucket = 0.0, True
        return hidden
