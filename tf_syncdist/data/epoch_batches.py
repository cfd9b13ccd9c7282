"""The readers of a `PyDataset`, which replace Keras' own and its loaders. No TensorFlow.

A reader starts after the dataset's `on_epoch_begin`, whatever the version of Keras, and ends before
its `on_epoch_end`. It yields an earlier batch in place of another only in two cases, which keep the
numbering of the batches: `omit` has promised to drop the batch, or its step is a replay, which
`begin_step` verifies.
"""

import collections
import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.cluster.loaders.pools import LoaderPool
from tf_syncdist.errors import SyncDistError
from tf_syncdist.transport.session.input_reports import FIRST_BATCHES

# How often a reader that waits for a loader checks whether `fit` has failed.
_POLL_SECONDS = 0.2


class EpochBatches:
    """Creates the batches of one `PyDataset`, and tracks which of them an epoch lacks.

    Args:
        dataset: The script's dataset.
        number_of: Returns the dataset's number for the batch with an index in the pass.
        last_step_of: Returns the last step of the pass that needs the batch with an index.
        pool: The dataset's threads or processes, if it has any.
        is_replayed: Returns whether a step is certain to be replayed. It is called only for a
            reader whose steps are passed to `begin_step`.

    Attributes:
        has_draws: In the epoch in which a job resumes, whether creating a batch draws random
            numbers, on which later batches depend. Otherwise `None`.
    """

    def __init__(
        self,
        dataset: Any,
        number_of: Callable[[int], int],
        last_step_of: Callable[[int], int],
        pool: LoaderPool | None = None,
        is_replayed: Callable[[int], bool] | None = None,
    ) -> None:
        self.has_draws: bool | None = None
        self._dataset, self._number_of, self._pool = dataset, number_of, pool
        self._last_step_of, self._is_replayed = last_step_of, is_replayed
        # A reader holds it while it creates or requests batches.
        self._lock = threading.Lock()
        # Identifies the time between `open` and `close`; `None` outside of it.
        self._period: object | None = None
        self._created: set[int] = set()
        self._seconds, self._reads = 0.0, 0
        # How many batches the consumer of the next reader drops.
        self._dropped = 0
        # The job's number for the first step of the pass, and the last step of the pass whose batch
        # was left out for a replay.
        self._first_step: int | None = None
        self._last_replayed = -1
        # From this index on, batches may differ from those of the other workers.
        self._first_unlike = math.inf

    def open(self) -> None:
        """Admits readers. Those of an epoch that has not been closed continue."""
        if self._period is None:
            self._created, self._first_step, self._last_replayed = set(), None, -1
            self._period = object()

    def close(self, count: int = 0) -> list[int]:
        """Ends all readers, so that none draws random numbers while the dataset shuffles itself.

        Returns:
            The indices below `count` whose batches were not created; none in a repeated call.
        """
        was_open, self._period = self._period is not None, None
        with self.paused():
            return [index for index in range(count) if was_open and index not in self._created]

    def abandon(self) -> None:
        """Like `close`, but does not wait for loaders, which an interrupt may have ended."""
        self._period = None
        if self._pool is not None:
            self._pool.stop(waits=False)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Returns a context in which the dataset may change. Later batches see the change."""
        # No deadline: slow input is valid, and a read that fails ends too.
        with self._lock:
            if self._pool is not None:
                self._pool.stop()
            # Each worker has read ahead by another number of batches.
            self._first_unlike = 0
            yield

    def omit(self, count: int, is_common: bool) -> None:
        """Lets the next reader leave out its first batches. The caller must drop them.

        Args:
            count: How many batches it drops.
            is_common: Whether all workers do so. Otherwise, `close` reports them as missing.
        """
        self._dropped = count
        if is_common:
            self._created.update(range(count))

    def begin_step(self, index: int, step: int) -> None:
        """Records the job's number for a step of the pass. Call it just before that step."""
        if self._is_replayed is None or self._first_step == step - index:
            return
        with self._lock:
            self._first_step, last = step - index, self._last_replayed
            if last >= index and not self._is_replayed(self._first_step + last):
                raise SyncDistError(
                    "This worker has fallen behind, and has skipped batches of the `PyDataset` "
                    "that it now needs, because a callback has taken training steps of its own. "
                    "Take those steps between two epochs, or pass a `tf.data.Dataset`."
                )

    def is_real(self, index: int) -> bool:
        """Returns whether a batch of this pass is that of a worker which has skipped none."""
        return self._period is not None and index < self._first_unlike

    @property
    def seconds_per_batch(self) -> float:
        return self._seconds / max(self._reads, 1)

    def read(self, count: int) -> Iterator[Any]:
        """Yields the `count` batches of a pass, unless `close` ends it earlier."""
        period, dropped, self._dropped = self._period, self._dropped, 0
        if period is None:
            raise SyncDistError(
                "Keras has read the `PyDataset` outside of an epoch. Use a version of Keras that "
                "docs/versions.md lists."
            )
        ahead = 1
        if self._pool is not None:
            # Keras' queue has no limit if its size is 0.
            ahead += self._dataset.max_queue_size if self._dataset.max_queue_size > 0 else count
        with self._lock:
            self._first_unlike = math.inf
        # Functions that return the next batches; `None` for a batch that is left out.
        requests: collections.deque[Callable[[], Any] | None] = collections.deque()
        batch = None
        for index in range(count):
            with self._lock:
                if self._period is not period:
                    return
                for later in range(index + len(requests), min(index + ahead, count)):
                    is_needed = self._is_needed(later, dropped)
                    requests.append(self._request(later) if is_needed else None)
                if (get := requests.popleft()) is not None:
                    began = time.monotonic()
                    batch = get()
                    self._seconds += time.monotonic() - began
                    self._reads += 1
            if self._period is not period:
                return
            yield batch

    def _is_needed(self, index: int, dropped: int) -> bool:
        # The first batch stands in for later ones.
        if index == 0:
            return True
        if index >= dropped:
            # The first batches show whether a rejoining worker has the job's order.
            if index < FIRST_BATCHES or self._is_replayed is None or self._first_step is None:
                return True
            last = self._last_step_of(index)
            if not self._is_replayed(self._first_step + last):
                return True
            self._last_replayed = max(self._last_replayed, last)
        # Later batches may get other random numbers than on the other workers.
        self._first_unlike = min(self._first_unlike, index)
        return False

    def _request(self, index: int) -> Callable[[], Any]:
        self._created.add(index)
        number = self._number_of(index)
        if self._pool is None:
            return lambda: self._dataset[number]
        result = self._pool.request(number)

        def get() -> Any:
            while self._period is not None and not result.ready():
                result.wait(_POLL_SECONDS)
            return result.get() if result.ready() else None

        return get
