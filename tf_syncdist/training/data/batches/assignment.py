"""Assigns the pieces of each global batch to workers. Works with integers and with tensors."""

from typing import Any, NamedTuple


class Assignment(NamedTuple):
    """Assigns the pieces of consecutive batches to the workers round-robin.

    A *piece* is the part of a global batch that one worker computes. With as many workers as
    pieces, worker w gets piece w of every batch. With backup workers there are more workers than
    pieces, so a pass over the data ends before the epoch does, and the data has to be repeated.

    Args:
        pieces: The number of pieces in a batch.
        worker: The index of this worker.
        num_workers: The number of workers.
        overlaps: Whether every worker takes a piece of every batch, so that some pieces are
            computed twice. This keeps workers at the same batch if the input's length is unknown.
    """

    pieces: int
    worker: int
    num_workers: int
    overlaps: bool = False

    @property
    def is_fixed(self) -> bool:
        """Whether this worker gets the same slice of every global batch."""
        return self.num_workers == self.pieces

    @property
    def skips_batches(self) -> bool:
        """Whether some global batches have no slice for this worker, as with backup workers."""
        return not self.is_fixed and not self.overlaps

    def piece_of(self, batch: Any) -> Any:
        """Returns the index of the part of global batch number `batch` that this worker takes.

        An index of `self.pieces` or more means that this worker takes no part of the batch.

        Args:
            batch: The number of the batch, counted over all passes.
        """
        if self.is_fixed:
            return self.worker
        if self.overlaps:
            return (self.worker + batch) % self.pieces
        return (self.worker - batch * self.pieces) % self.num_workers


def bounds(piece: Any, pieces: Any, size: Any) -> tuple[Any, Any]:
    """Returns the start and stop row of a piece. The sizes of pieces differ by at most one."""
    return piece * size // pieces, (piece + 1) * size // pieces
