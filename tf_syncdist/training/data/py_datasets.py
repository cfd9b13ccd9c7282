"""Gives a `keras.utils.PyDataset` the same order on all workers."""

from collections.abc import Callable
from typing import Any

import keras
import numpy as np


class OrderedPyDataset(keras.utils.PyDataset):
    """Shuffles the batches of a `PyDataset` in place of Keras, with a seed that workers share.

    Args:
        dataset: The program's dataset.
        seed: Determines the order of every pass.
        shuffles: Whether the batches are shuffled.
        share: This worker's index, and the number of workers among which whole batches are
            assigned round-robin. A worker creates only its own batches.
        is_replayed: Returns whether a step is certain to be replayed, so that any batch will do.
        share_random_state: Called with the epoch before the dataset's `on_epoch_end`, which often
            shuffles with the global generators.
    """

    def __init__(
        self,
        dataset: keras.utils.PyDataset,
        seed: int,
        shuffles: bool = True,
        share: tuple[int, int] = (0, 1),
        is_replayed: Callable[[int], bool] | None = None,
        share_random_state: Callable[[int], None] = lambda epoch: None,
    ) -> None:
        super().__init__(dataset.workers, dataset.use_multiprocessing, dataset.max_queue_size)
        self.share = share
        self._dataset = dataset
        self._seed = seed
        self._shuffles = shuffles
        self._is_replayed = is_replayed
        self._share_random_state = share_random_state
        # Keras calls `on_epoch_end` once before the first epoch.
        self._epoch = -1
        self._pass = self._remaining = 0
        # The step of this pass's first batch. Keras inspects some batches before any pass.
        self._first_step: int | None = None
        self._last: Any = None
        self._order = np.arange(0)

    def begin_epoch(self, epoch: int, batches: int | None = None, step: int = 0) -> None:
        """Draws a new order if a pass begins. Must be called before the epoch reads a batch.

        Keras continues an unfinished pass in the next epoch, and ends an epoch early if the pass
        ends.

        Args:
            epoch: The epoch.
            batches: How many batches it reads; `None` for a whole pass.
            step: The number of its first step.
        """
        self._epoch = epoch
        if self._remaining <= 0 or batches is None:
            self._pass, self._remaining = epoch, self._dataset.num_batches
            self._shuffle()
        self._first_step = step - (self._dataset.num_batches - self._remaining)
        self._remaining -= batches or self._remaining

    def _shuffle(self) -> None:
        count = self._dataset.num_batches
        generator = np.random.default_rng([self._seed, self._pass])
        self._order = generator.permutation(count) if self._shuffles else np.arange(count)

    @property
    def num_batches(self) -> int:
        return -(-self._dataset.num_batches // self.share[1])

    @property
    def total_batches(self) -> int:
        """How many batches all workers create together."""
        return self._dataset.num_batches

    def __getitem__(self, index: int) -> Any:
        if len(self._order) != self._dataset.num_batches:
            self._shuffle()
        if index >= self.num_batches:
            raise IndexError(index)
        if self._is_replayed and self._last is not None and self._first_step is not None:
            if self._is_replayed(self._first_step + index):
                return self._last
        worker, num_workers = self.share
        number = (index * num_workers + worker) % len(self._order)
        batch = self._dataset[int(self._order[number])]
        self._last = batch if self._is_replayed else None
        return batch

    def on_epoch_begin(self) -> None:
        self._dataset.on_epoch_begin()

    def on_epoch_end(self) -> None:
        self._share_random_state(self._epoch)
        self._dataset.on_epoch_end()
