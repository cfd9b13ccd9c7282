"""Assigns the numbered batches of a `PyDataset` or `DataLoader` to workers. No TensorFlow."""

import dataclasses
import functools
from typing import NamedTuple

import numpy as np

from tf_syncdist.data.shares.shares import Shares, in_whole_units
from tf_syncdist.data.sources.turn_cycle import Portion, turn_cycle


class BatchTurns(NamedTuple):
    """One worker's batches in a pass that has as many steps as batches.

    Workers take turns, and split each batch over `pieces` steps. The *tail* is the last, incomplete
    cycle. Its pieces are divided evenly, so a worker creates at most two of its batches. With
    backup workers, a step needs more than one batch, so the turns wrap around instead.

    Attributes:
        total: The number of batches in a pass.
        worker: The index of this worker.
        num_workers: The number of workers.
        pieces: The number of workers whose pieces make a global batch.
    """

    total: int
    worker: int = 0
    num_workers: int = 1
    pieces: int = 1

    @property
    def cycles(self) -> int:
        """The number of batches that this worker uses alone."""
        has_tail = self.pieces == self.num_workers
        return self.total // self.pieces if has_tail else -(-self.total // self.pieces)

    @property
    def tail(self) -> dict[int, range]:
        """This worker's pieces of the tail, by the number of their batch."""
        pieces, done = self.pieces, self.cycles * self.pieces
        steps = max(self.total - done, 0)
        start, stop = self.worker * steps, (self.worker + 1) * steps
        return {
            done + batch: range(max(start - batch * pieces, 0), min(stop - batch * pieces, pieces))
            for batch in range(start // pieces, -(-stop // pieces))
        }

    @property
    def num_batches(self) -> int:
        return self.cycles + len(self.tail)

    def batch_at(self, index: int) -> int:
        """Returns the number of this worker's batch with an index."""
        if index < self.cycles:
            return (index * self.num_workers + self.worker) % self.total
        return list(self.tail)[index - self.cycles]

    def batches_before(self, step: int) -> int:
        """Returns how many of this worker's batches no step from `step` on needs."""
        return step // self.pieces

    def last_step_of(self, index: int) -> int:
        """Returns the last step that may need this worker's batch with an index."""
        return (index + 1) * self.pieces - 1


@dataclasses.dataclass(frozen=True)
class ShareTurns:
    """Like `BatchTurns`, for unequal shares. A worker spreads its batches over the whole pass.

    Attributes:
        total: The number of batches in a pass.
        worker: The index of this worker.
        shares: The shares of all workers.
    """

    total: int
    worker: int
    shares: Shares

    @functools.cached_property
    def portion(self) -> Portion:
        return Portion.of(self.worker, in_whole_units(self.shares, self.total))

    @functools.cached_property
    def _numbers(self) -> np.ndarray:
        own = np.flatnonzero(turn_cycle(in_whole_units(self.shares, self.total)) == self.worker)
        # A worker without a share still needs one batch as a placeholder.
        return own if len(own) else np.zeros(1, int)

    @property
    def num_batches(self) -> int:
        return len(self._numbers)

    def batch_at(self, index: int) -> int:
        return int(self._numbers[index])

    def batches_before(self, step: int) -> int:
        return step * self.portion.own // self.total

    def last_step_of(self, index: int) -> int:
        return ((index + 1) * self.total - 1) // self.num_batches


Turns = BatchTurns | ShareTurns
