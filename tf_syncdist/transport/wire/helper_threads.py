"""Threads that work on the parts of a large buffer at the same time.

One core copies, sums or encrypts gradients more slowly than a GPU computes them. NumPy, OpenSSL and
the socket calls release the GIL, so each part can use a core of its own.
"""

import contextlib
import functools
import itertools
import math
import os
import queue
import threading
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from tf_syncdist.cluster.limits import usable_cores
from tf_syncdist.transport.wire.connection_count import (
    MAX_CONNECTIONS,
    MAX_THREADS,
    parallel_connections,
)

VARIABLE = "TF_SYNCDIST_CONNECTIONS"

# Each thread delays a task by as long as copying this much takes, because the threads wake and get
# the GIL one after the other. So their best number grows with the square root of the task's size.
_WAKE_BYTES = 2**20
# The limit for a number of threads that the user has set.
_MIN_PART_BYTES = 2**19
# Parts start at a multiple of this many elements, so that no two share a cache line.
_ALIGNMENT = 64

type Task = Callable[[], object]

_cores = functools.cache(usable_cores)


def fixed_connections() -> int:
    """Returns the number of connections per direction that the user has set, or 0."""
    if not (text := os.environ.get(VARIABLE)):
        return 0
    with contextlib.suppress(ValueError):
        if 1 <= int(text) <= MAX_CONNECTIONS:
            return int(text)
    raise ValueError(
        f"{VARIABLE} must be an integer from 1 to {MAX_CONNECTIONS}. Received: "
        f"{VARIABLE}={text!r}. Unset it to choose the number automatically."
    )


def threads_per_stream(num_peers: int) -> int:
    """Returns how many connections, each with a thread, a stream gets on a fast link."""
    return fixed_connections() or parallel_connections(_cores(), num_peers)


class HelperThreads:
    """Daemon threads that start when they are first needed.

    A `ThreadPoolExecutor` would refuse the work of a worker that sends its last gradients at exit.
    """

    def __init__(self, name: str) -> None:
        self._name, self._lock = name, threading.Lock()
        self._queues: list[queue.SimpleQueue[Task | None]] = []
        self._is_stopped = False

    @contextlib.contextmanager
    def batch(self, on_error: Task = lambda: None) -> Iterator[Callable[[Task], None]]:
        """Yields a function that starts a task on a thread that the batch has not used yet.

        The context ends only after all of its tasks, so that none writes to a buffer later, and
        then raises the first error. A task that can block must have its own deadline.

        Args:
            on_error: Called after an error, to end the tasks that are blocked.
        """
        errors: list[BaseException] = []
        done: queue.SimpleQueue[None] = queue.SimpleQueue()
        pending = 0

        def run(tasks: list[Task]) -> None:
            try:
                # The task is released first: a buffer is reused only if nothing refers to it.
                tasks.pop()()
            except BaseException as error:  # noqa: BLE001 - the caller's thread raises it
                errors.append(error)
                on_error()
            finally:
                done.put(None)

        def start(task: Task) -> None:
            nonlocal pending
            self._put(pending, functools.partial(run, [task]))
            pending += 1

        try:
            yield start
        except BaseException as error:  # noqa: BLE001 - raised below, unless a task caused it
            errors.append(error)
            on_error()
        for _ in range(pending):
            done.get()
        if errors:
            raise errors[0]

    def stop(self) -> None:
        """Ends the threads after the tasks that have been started."""
        with self._lock:
            self._is_stopped = True
            for tasks in self._queues:
                tasks.put(None)

    def _put(self, index: int, task: Task) -> None:
        with self._lock:
            if self._is_stopped:
                raise ConnectionAbortedError("the connection is closed")
            if index == len(self._queues):
                tasks: queue.SimpleQueue[Task | None] = queue.SimpleQueue()
                threading.Thread(target=_serve, args=(tasks,), name=self._name, daemon=True).start()
                self._queues.append(tasks)
            self._queues[index].put(task)


def _serve(tasks: queue.SimpleQueue[Task | None]) -> None:
    while (task := tasks.get()) is not None:
        task()
        del task


@functools.cache
def _memory_threads(pid: int) -> HelperThreads:
    """Returns the threads that copy and sum. A forked process has none of its parent's."""
    return HelperThreads("tf_syncdist_memory")


def equal_ranges(size: int, count: int) -> list[tuple[int, int]]:
    """Divides `range(size)` into `count` aligned parts; returns the start and stop of each."""
    starts = [size * part // count // _ALIGNMENT * _ALIGNMENT for part in range(count)]
    return list(itertools.pairwise([*starts, size]))


def _memory_thread_count(nbytes: int) -> int:
    if nbytes < 2 * _MIN_PART_BYTES:
        return 1
    if fixed := fixed_connections():
        return min(fixed, nbytes // _MIN_PART_BYTES)
    return min(math.isqrt(nbytes // _WAKE_BYTES), _cores() // 2, MAX_THREADS)


def over_ranges(work: Callable[[int, int], object], size: int, item_bytes: int = 1) -> None:
    """Calls `work(start, stop)` for parts of `range(size)`, on several threads if that pays.

    The work on one item takes about as long as copying `item_bytes`.
    """
    count = _memory_thread_count(size * item_bytes)
    if count < 2:
        work(0, size)
        return
    with _memory_threads(os.getpid()).batch() as start:
        for first, stop in equal_ranges(size, count):
            start(functools.partial(work, first, stop))


def between[Bytes: (memoryview, np.ndarray)](
    buffers: Sequence[Bytes], start: int, stop: int
) -> list[Bytes]:
    """Returns views of the bytes from `start` to `stop` of consecutive buffers."""
    found = []
    for buffer in buffers:
        if stop <= 0:
            break
        if start < len(buffer):
            found.append(buffer[max(start, 0) : stop])
        start, stop = start - len(buffer), stop - len(buffer)
    return found
