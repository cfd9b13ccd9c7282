"""Sees to it that all workers read the same data, in the same order."""

import collections
import functools
import hashlib
import math
import random
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.strategies.data.rows import tensors_of

_MOST_TENSORS = 32
_HASHED_BYTES = 2**20
_COMPARED_ROWS = 256
# So unlikely it is, as a power of two, that other examples have the same values by chance.
_TELLING_BITS = 20


class FirstBatch:
    """Tells the service what a worker reads, so that it finds workers that read something else.

    Of a pass these are batches 0, 1, 2, 4, 8 and so on, and of all passes fewer and fewer. That is
    said from within the function that cuts batches, since one more for each batch would take some
    40 microseconds of a core in every step. `say` must not wait.
    """

    def __init__(self, number: int, say: Callable[[pb.FirstBatch], None]) -> None:
        self._number = number
        self._say = say
        self._has_begun = False
        self._pass = 0
        self._due = 0
        self._looks = True

    def begin_pass(self) -> None:
        self._has_begun = True

    def miss(self, passes: int) -> None:
        """Takes note that the others have read some passes before this worker came."""
        self._pass += passes

    def __call__(
        self, index: tf.Tensor, read: Callable[[], Any], prepared: Callable[[], Any] | None = None
    ) -> tf.Tensor:
        """Emits a look at a batch, if that is wanted; at the very first one as it is `prepared`."""

        def see(rows: Callable[[], Any]) -> tf.Tensor:
            tensors = tensors_of(rows())[:_MOST_TENSORS]
            return tf.numpy_function(self._see, [index, *tensors], tf.int64)

        def nothing() -> tf.Tensor:
            return tf.constant(0, tf.int64)

        looks = [functools.partial(see, rows) for rows in (read, prepared) if rows is not None]
        # A number that is too high chooses the last one.
        return tf.cond(
            tf.equal(tf.bitwise.bitwise_and(index, index - 1), 0),
            lambda: tf.switch_case(
                tf.reshape(tf.numpy_function(self._wants, [index], tf.int32), ()), [nothing, *looks]
            ),
            nothing,
        )

    def _wants(self, index: np.int64) -> np.int32:
        if index == 0:
            # One that was begun and never read has no batch 0. A further pass of the same iterator
            # is read ahead, on each worker at another time.
            is_new, self._has_begun = self._has_begun, False
            self._pass += is_new
            self._looks = is_new and self._pass >= self._due
            if self._looks:
                self._due = 2 * self._pass
        return np.int32(self._looks and 1 + (self._pass == 1 and index == 0))

    def _see(self, index: np.int64, *tensors: np.ndarray) -> np.int64:
        place = {"input": self._number, "input_pass": self._pass, "batch": int(index)}
        self._say(pb.FirstBatch(**place, tensors=map(describe, tensors)))
        return np.int64(0)


def describe(value: np.ndarray) -> pb.BatchTensor:
    value = np.atleast_1d(value)
    rows = value.reshape(len(value), -1) if value.size else value.reshape(0, 1)
    flat = rows.reshape(-1)
    if value.dtype == object:
        data = repr(flat[: _HASHED_BYTES // 64].tolist()).encode()
    else:
        data = flat[: _HASHED_BYTES // value.dtype.itemsize].tobytes()
    digest = hashlib.blake2b(f"{value.dtype} {value.shape} ".encode() + data, digest_size=8)
    few = rows[:_COMPARED_ROWS, :_COMPARED_ROWS].tolist()
    counts = collections.Counter(map(tuple, few)).values()
    bits = len(few) * math.log2(len(few) or 1) - sum(c * math.log2(c) for c in counts)
    return pb.BatchTensor(
        hash=int.from_bytes(digest.digest(), "little"),
        is_float=value.dtype.kind not in "OSUbiu",
        is_telling=bits >= _TELLING_BITS,
    )


class CommonOrder(keras.utils.PyDataset):
    """A PyDataset whose order, or what it shuffles by itself, is the same on all workers.

    Keras and many datasets shuffle with global random numbers, and workers that do not have the
    same ones would share batches that are not the same.

    Args:
        share: This worker, and among how many its batches are dealt out; each makes only its own.
        is_over: Returns whether a run is not going to be computed, so that any batch will do.
    """

    def __init__(
        self,
        dataset: keras.utils.PyDataset,
        seed: tuple[int, ...],
        shuffles: bool = True,
        share: tuple[int, int] = (0, 1),
        is_over: Callable[[int], bool] | None = None,
    ) -> None:
        super().__init__(dataset.workers, dataset.use_multiprocessing, dataset.max_queue_size)
        self._dataset = dataset
        self._seed = seed
        self._shuffles = shuffles
        self.share = share
        self._is_over = is_over
        self._epoch = self._pass = self._left = 0
        # That of the first batch of this pass. Keras looks at some before any pass.
        self._first_run: int | None = None
        self._last: Any = None
        self._order = np.arange(0)

    def begin_epoch(self, epoch: int, batches: int | None = None, run: int = 0) -> None:
        """Takes another order if a pass begins; to be called before any batch is read.

        Keras goes on with a pass that is not over, and ends an epoch early where that is. `None`
        stands for the `batches` of a whole pass.
        """
        self._epoch = epoch
        if self._left <= 0 or batches is None:
            self._pass, self._left = epoch, self._dataset.num_batches
            self._shuffle()
        self._first_run = run - (self._dataset.num_batches - self._left)
        self._left -= batches or self._left

    def _shuffle(self) -> None:
        count = self._dataset.num_batches
        numbers = np.random.default_rng([*self._seed, self._pass])
        self._order = numbers.permutation(count) if self._shuffles else np.arange(count)

    @property
    def num_batches(self) -> int:
        return -(-self._dataset.num_batches // self.share[1])

    @property
    def all_batches(self) -> int:
        """How many batches all workers make together."""
        return self._dataset.num_batches

    def __getitem__(self, index: int) -> Any:
        if len(self._order) != self._dataset.num_batches:
            self._shuffle()
        if index >= self.num_batches:
            raise IndexError(index)
        if self._is_over and self._last is not None and self._first_run is not None:
            if self._is_over(self._first_run + index):
                return self._last
        worker, num_workers = self.share
        number = (index * num_workers + worker) % len(self._order)
        batch = self._dataset[int(self._order[number])]
        self._last = batch if self._is_over else None
        return batch

    def on_epoch_begin(self) -> None:
        self._dataset.on_epoch_begin()

    def on_epoch_end(self) -> None:
        if self.workers > 1 and not self.use_multiprocessing:
            # Threads take random numbers as it happens, and what is shuffled now needs common ones.
            seed = np.random.default_rng([*self._seed, self._epoch, 1]).integers(2**32)
            random.seed(int(seed))
            np.random.seed(seed)
        self._dataset.on_epoch_end()
