"""Tracks which batches of a `PyDataset` a worker has created in an epoch. No TensorFlow."""

import threading
import time
from collections.abc import Callable
from typing import Any


class EpochBatches:
    """Creates batches for the reader threads, and stops doing so between two epochs.

    A late worker ends an epoch while its pipeline still reads ahead. Those reads would draw random
    numbers in the middle of the dataset's shuffle, so they get a placeholder instead.

    Args:
        create: Returns the batch with an index.

    Attributes:
        latest: The batch that was created last, which serves as a placeholder.
        is_open: Whether readers get real batches.
    """

    def __init__(self, create: Callable[[int], Any]) -> None:
        self.latest: Any = None
        self._create = create
        self._changed = threading.Condition()
        self.is_open, self._readers = True, 0
        self._created: set[int] = set()
        self._seconds, self._calls = 0.0, 0

    def open(self) -> None:
        with self._changed:
            self.is_open, self._created = True, set()

    def read(self, index: int) -> Any:
        with self._changed:
            if not self.is_open and self.latest is not None:
                return self.latest
            self._readers += 1
        began = time.monotonic()
        try:
            self.latest = batch = self._create(index)
            return batch
        finally:
            with self._changed:
                self._readers -= 1
                self._created.add(index)
                self._seconds += time.monotonic() - began
                self._calls += 1
                self._changed.notify_all()

    def close(self, expected: range) -> list[int]:
        """Waits for reads in progress; returns the missing indices, but only in the first call."""
        with self._changed:
            was_open, self.is_open = self.is_open, False
            # No deadline: slow input is valid, and a read that fails ends too.
            self._changed.wait_for(lambda: not self._readers)
            return [index for index in expected if was_open and index not in self._created]

    @property
    def seconds_per_batch(self) -> float:
        return self._seconds / max(self._calls, 1)
