"""Measures how long a worker has waited, without counting time in which it was suspended."""

# At most this much counts between two checks: the machine may have stalled, or its clock jumped.
_MAX_GAP_SECONDS = 6.0


class WaitingTime:
    """A stopwatch that must be read every few seconds.

    Attributes:
        counted: The seconds counted up to the last reading.
    """

    def __init__(self, now: float) -> None:
        self.counted = 0.0
        self._read_at = now

    def seconds(self, now: float) -> float:
        self.counted += min(now - self._read_at, _MAX_GAP_SECONDS)
        self._read_at = now
        return self.counted
