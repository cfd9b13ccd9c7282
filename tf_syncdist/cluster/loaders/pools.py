"""Creates the batches of a dataset in threads or processes. No TensorFlow.

A process gets the script's dataset and the numbers of its batches, and no state of the worker.
"""

import threading
from collections.abc import Callable
from multiprocessing.pool import AsyncResult, Pool
from typing import Any, TypeVar

_Result = TypeVar("_Result")

# The dataset of a loader process.
_dataset: Any = None


def _install(dataset: Any) -> None:
    global _dataset
    _dataset = dataset


def _create(number: int) -> Any:
    return _dataset[number]


def start_processes(start: Callable[[], _Result]) -> _Result:
    """Calls a function that may fork, on a thread of Python's own.

    tf.data runs Python code on TensorFlow's threads. Before Python 3.11.8, a process that was
    forked from such a thread exits with status 1 (CPython issue gh-102512).
    """
    if threading.get_ident() == threading.main_thread().ident:
        return start()
    results: list[_Result] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(start())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            errors.append(error)

    # A process that was forked from an executor's thread would fail too, when it joins itself.
    thread = threading.Thread(target=run, name="tf_syncdist_loader_start", daemon=True)
    thread.start()
    # No deadline: the caller would wait for the same call.
    thread.join()
    if errors:
        raise errors.pop()
    return results.pop()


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
            self._pool = start_processes(self._start)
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
