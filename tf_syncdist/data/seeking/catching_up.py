"""Decides which batches a rejoining worker reads. No TensorFlow."""

from collections.abc import Callable

from tf_syncdist.data.batches.skip_budget import SkipProgress


class CatchUp:
    """Postpones the batches of replayed steps until the worker has a step to compute.

    If input limits the job, a worker that read a batch in each replayed step would never catch up.
    This way it reaches the job's step at once, and the job waits while it reads what it has missed.

    Args:
        is_replayed: Returns whether the step for the batch with an index is certain to be replayed.
        first: The index of the batch that has been read already.
        keeps_position: Whether missed batches must be passed over.
    """

    def __init__(self, is_replayed: Callable[[int], bool], first: int, keeps_position: bool):
        self._is_replayed, self._keeps_position = is_replayed, keeps_position
        self._last = first
        self._count, self._progress = 0, SkipProgress()

    def count_reads(self, index: int) -> int:
        """Returns how many batches to read for `index`; see `OpenIterator.as_dataset`."""
        if index <= self._last or self._is_replayed(index):
            return 0
        self._count = index - self._last if self._keeps_position else 1
        self._last, self._progress = index, SkipProgress()
        return self._count

    def record(self, left: int) -> None:
        """Records that a missed batch has been read, and that `left` reads remain."""
        self._progress.record(self._count - left, self._count - 1)
