"""Assigns the parts of each global batch to workers. Works with integers and with tensors."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches.rotation import Rotation
from tf_syncdist.data.batches.sections import Section


class Assignment(NamedTuple):
    """Assigns the parts of consecutive batches to the workers round-robin.

    A *part* is the slice of a global batch that one worker computes. With as many workers as
    parts, worker w gets part w of every batch. With backup workers there are more workers than
    parts, so a step takes more than one batch.

    Args:
        parts: The number of parts in a batch.
        worker: The index of this worker.
        num_workers: The number of workers.
        shares: The relative size of each part, if they differ. It requires `is_fixed`.
        rotation: Shifts the assignment from pass to pass, if gradients may be dropped.
        turns: If whole batches are assigned unequally, whether this worker takes each batch of a
            repeating cycle.
        section: The section of a pass that is assigned, if the input is divided at its source.
    """

    parts: int
    worker: int
    num_workers: int
    shares: tuple[int, ...] = ()
    rotation: Rotation | None = None
    turns: tf.Variable | None = None
    section: Section = Section.WHOLE

    @property
    def is_fixed(self) -> bool:
        """Whether this worker gets the same slice of every global batch."""
        return not self.skips_batches and self.rotation is None

    @property
    def skips_batches(self) -> bool:
        """Whether some global batches have no slice for this worker, as with backup workers."""
        return self.num_workers != self.parts

    def part_of(self, batch: Any) -> Any:
        """Returns the index of the part of global batch number `batch` that this worker takes.

        An index of `self.parts` or more means that this worker takes no part of the batch.

        Args:
            batch: The number of the batch in its iterator, which may span several passes.
        """
        if self.is_fixed:
            return self.worker
        if self.turns is not None:
            turns = self.turns.read_value()
            return tf.cast(~turns[batch % tf.size(turns, tf.int64)], tf.int64)
        shift = 0 if self.rotation is None else self.rotation.shift(batch, self.parts)
        return (self.worker + shift - batch * self.parts) % self.num_workers

    def lacks_last_part(self, batch: tf.Tensor) -> tf.Tensor:
        """Returns whether an input that ends with `batch` has no part for its last step."""
        place = (self.part_of(batch) + batch * self.parts) % self.num_workers
        in_last_step = (batch + 1) * self.parts % self.num_workers
        return (in_last_step > 0) & (place >= in_last_step)

    def sizes(self, batch_sizes: Sequence[int]) -> set[int]:
        """Returns the numbers of examples that this worker can get of batches of these sizes."""
        parts = [self.worker] if self.is_fixed else range(self.parts)
        found = (bounds(p, self.parts, np.asarray(batch_sizes), self.shares) for p in parts)
        return {int(size) for start, stop in found for size in np.unique(stop - start)}


def bounds(part: Any, parts: Any, size: Any, shares: Sequence[int] = ()) -> tuple[Any, Any]:
    """Returns the start and stop row of a part. Its size is within one row of its exact share."""
    if not shares:
        return part * size // parts, (part + 1) * size // parts
    # A worker without a share takes the first row as a placeholder.
    before, total = sum(shares[:part]) if shares[part] else 0, sum(shares)
    return before * size // total, (before + shares[part]) * size // total
