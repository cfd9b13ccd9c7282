"""Decides how a worker's step counts in the reports. No I/O or clocks."""

from typing import NamedTuple

from tf_syncdist.proto import tf_syncdist_pb2 as pb


class StepEnd(NamedTuple):
    """Summarizes how the all-reduces of one step used a worker's values.

    Attributes:
        all_reduces: The number of the step's all-reduces.
        is_replay: Whether the worker only applied their results.
        used_fraction: The fraction of their slices that contain the worker's values.
        nonfinite: Whether some of those values were not finite.
    """

    all_reduces: int
    is_replay: bool
    used_fraction: float
    nonfinite: bool

    @property
    def is_partly_used(self) -> bool:
        return 0 < self.used_fraction < 1


class StepOutcomes:
    """Counts a partly used step by its fraction of used slices.

    Each slice closes on its own. With backup workers, even a healthy worker thus misses some slice
    of most steps. The reports count whole steps, so the rounding error is carried to the next one.
    """

    def __init__(self) -> None:
        self._remainder = 0.0

    def next(self, end: StepEnd) -> int:
        """Returns the `pb.Outcome` of a completed step."""
        if end.is_replay:
            return pb.REPLAYED
        if not end.is_partly_used:
            return pb.CONTRIBUTED if end.used_fraction else pb.LATE
        self._remainder += end.used_fraction
        if self._remainder <= 0.5:
            return pb.LATE
        self._remainder -= 1
        return pb.CONTRIBUTED
