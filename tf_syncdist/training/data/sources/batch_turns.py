"""Assigns the numbered batches of a `PyDataset` or `DataLoader` to workers. No TensorFlow."""

from typing import NamedTuple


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
