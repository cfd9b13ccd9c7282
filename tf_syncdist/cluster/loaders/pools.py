"""Creates the batches of a dataset in threads or processes. No TensorFlow.

A process gets the script's dataset and the numbers of its batches, and no state of the worker.
"""

import threading
from collections.abc import Callable
from multiprocessing.pool import AsyncResult, Pool
from typing import Any

# The dataset of a loader process.
_dataset: Any = None


def _install(dataset: Any) -> None:
    global _dataset
    _dataset = dataset


def _create(number: int) -> Any:
    return _dataset[number]


class LoaderPool:
    """The threads or processes of one dataset. They start with the first request.

    Args:
        dataset: Returns the batch with a number.
        size: How many threads or processes there are.
        uses_processes: Whether they are processes, which copy the dataset when they start.
        pool_class: Returns the class of the pool, given `uses_processes`.
    """

    def __init__(
        self,
        dataset: Any,
        size: int,
        uses_processes: bool,
        pool_class: Callable[[bool], Callable[..., Pool]],
    ) -> None:
        self.uses_processes = uses_processes
        self._dataset, self._size, self._pool_class = dataset, size, pool_class
        self._pool: Pool | None = None
        self._pending: list[AsyncResult] = []

    def request(self, number: int) -> AsyncResult:
        if self._pool is None:
            self._pool = self._start()
        create = _create if self.uses_processes else self._dataset.__getitem__
        result = self._pool.apply_async(create, (number,))
        self._pending = [*(each for each in self._pending if not each.ready()), result]
        return result

    def _start(self) -> Pool:
        pool_class = self._pool_class(self.uses_processes)
        if self.uses_processes:
            return pool_class(self._size, _install, (self._dataset,))
        return pool_class(self._size)

    def stop(self, waits: bool = True) -> None:
        """Ends the threads or processes after their requests, for which it may wait."""
        pool, pending, self._pool, self._pending = self._pool, self._pending, None, []
        if pool is None:
            return
        pool.close()
        # A spawned process that has imported TensorFlow needs seconds to exit.
        threading.Thread(target=pool.join, name="tf_syncdist_loader_end", daemon=True).start()
        for result in pending if waits else ():
            # No deadline: slow input is valid, and the job evicts a worker that hangs.
            result.wait()
