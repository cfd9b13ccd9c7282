"""Reads a worker's input: for each run a batch for every learner, and so many runs an epoch."""

import dataclasses
import functools
import itertools
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.strategies.data.pipelines import Preparation
from tf_syncdist.strategies.data.rows import Part, as_it_is, split
from tf_syncdist.strategies.data.sharding import group
from tf_syncdist.strategies.tf_internals import adapter
from tf_syncdist.strategies.tf_internals.dataset_operations import draw_orders

# What is left of an iterator that is dropped most often ends within a millisecond.
_END_SECONDS = 0.2


def begin(dataset: tf.data.Dataset) -> tf.data.Iterator:
    """Returns an iterator over a dataset for which nobody waits long when it is dropped.

    Where cores are busy, tf.data's thread that tunes a dataset now and then misses that it is to
    end. TensorFlow waits until the thread looks again, up to a minute, and so would all workers.
    """
    iterator = iter(dataset)
    if tf.executing_eagerly():
        # The dataset has what its generators need for their end.
        held = [dataset, tf.nest.flatten(iterator, expand_composites=True)]
        # An object's attributes go in the order in which they came.
        iterator.last_attribute = _Last()
        weakref.finalize(iterator.last_attribute, _end, held).atexit = False
    return iterator


class _Last: ...


def _end(held: list) -> None:
    thread = threading.Thread(target=held.clear, name="tf_syncdist_input", daemon=True)
    thread.start()
    thread.join(_END_SECONDS)


class InputPosition:
    """Where a worker is in an input that it reads in the order of the others.

    One that is behind, as it has come later, is not going to compute for the runs that are over.
    What these would read is left out where it is chosen, so that it is not prepared.

    Args:
        is_over: Whether the coming run is surely not going to be computed.
    """

    def __init__(self, preparation: Preparation, is_over: Callable[[], bool]) -> None:
        self._preparation = preparation
        self._is_over = is_over
        self.begin()

    def begin(self, number: int = 0) -> None:
        """Is called for a new iterator, of which the first batches are not needed."""
        self._number = number
        self._leaves_out = number > 0
        self._last: Any = None
        self._preparation.skip_to(number)

    def read(self, elements: tf.data.Iterator) -> Any:
        """Returns the next element, or for a run that is over the last one again."""
        number, self._number = self._number, self._number + 1
        if self._last is not None and self._preparation.can_skip and self._is_over():
            self._leaves_out = True
            return self._last
        if self._leaves_out:
            self._preparation.skip_to(number)
        self._last = elements.get_next()
        while self._leaves_out and self._last.number < number:
            self._last = elements.get_next()
        self._leaves_out = False
        return self._last


class WorkerIterator(Iterator):
    """Reads the batches of a run for Keras' `fit`, for one step at a time.

    Keras would take apart an Optional for each step of an iterator of tf.data, which takes as long
    as reading the batch. And tf.data would call a function for each run to give learners their
    parts: on a small model, a tenth of a step. The error at its end is what ends an epoch.

    Args:
        begin: Returns tf.data's iterator, when the first batch is needed.
        parts: How many batches a run takes, as PerReplica values.
        size: Their size, if an element has all of them, one behind the other.
        on_wait: Is told how many seconds each read takes.
        place: Where this worker is, if it may leave something out.
    """

    def __init__(
        self,
        begin: Callable[[], tf.data.Iterator],
        parts: int,
        size: int | None,
        on_wait: Callable[[float], None],
        place: InputPosition | None = None,
    ) -> None:
        self._place = place
        self._begin = begin
        self._on_wait = on_wait
        self._parts = parts
        self._is_stacked = size is not None

    @functools.cached_property
    def _elements(self) -> tf.data.Iterator:
        return self._begin()

    def __next__(self) -> Any:
        began = time.monotonic()
        batch = self._read()
        self._on_wait(time.monotonic() - began)
        return batch

    def _read(self) -> Any:
        if self._place is not None:
            return self._place.read(self._elements)
        if self._parts == 1:
            return self._elements.get_next()
        if not self._is_stacked:
            return adapter.per_replica([self._elements.get_next() for _ in range(self._parts)])
        element = self._elements.get_next()
        # Where they were read, or all of it would go through the first GPU.
        with tf.device("/CPU:0"):
            flat = [tf.split(t, self._parts) for t in tf.nest.flatten(element)]
        return adapter.per_replica(
            [tf.nest.pack_sequence_as(element, part) for part in zip(*flat, strict=True)]
        )


def _late(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Begins a dataset when its first element is read.

    Keras makes more iterators than it reads, and each would draw an order of its own.
    """
    late = tf.data.Dataset.range(1).flat_map(as_it_is(lambda _: dataset))
    # Where nothing may be read ahead, this would be.
    return late.with_options(dataset.options())


# Keras (3.10 to 3.16) knows a distributed dataset by the name of its class and the package of its
# module, which are those of TensorFlow's own one, and refuses others in `fit`.
_KnownToKeras = type(
    "DistributedDataset",
    (tf.distribute.DistributedDataset,),
    {"__module__": tf.distribute.DistributedDataset.__module__},
)


@dataclasses.dataclass(eq=False)
class WorkerDataset(_KnownToKeras):
    """What one worker reads, as a distributed dataset.

    It is read by tf.data's own iterator. MultiDeviceIterator, which TensorFlow uses, crashes now
    and then when it is destroyed, and with several devices cannot be read within a loop.

    Args:
        each: How many runs an iteration is for, of a dataset without end; each goes on where the
            last one ended. `None` if every iteration is a new one.
        batches_per_epoch: How many batches Keras is to announce, if not as many as the user's
            dataset has.
        parts: How many batches a run takes, as PerReplica values.
        size: Their size, where an element of the dataset has all of a run's.
        counts: Whether an iteration over a dataset without end has to end by itself.
        batches_per_run: How many of the user's batches make one of all workers.
        is_for_fit: Whether it is read by `fit` only, and for one step at a time.
        missed: Returns how many passes the others were ahead when this worker came, and how many
            batches besides, so that it reads what they read; `None` if it need not.
        iterators_per_pass: How many Keras makes, if that is the same for all passes.
        on_wait: Is told how many seconds `fit` waits for each batch.
        place: Where this worker is, if it may leave out what the others have trained on.
        spec: What the program's batches are like, if the elements are something else.
    """

    dataset: tf.data.Dataset
    each: int | None
    on_iter: Callable[[], None]
    batches_per_epoch: int | None = None
    parts: int = 1
    size: int | None = None
    counts: bool = True
    batches_per_run: int = 1
    is_for_fit: bool = False
    missed: Callable[[], tuple[int, int]] | None = None
    on_wait: Callable[[float], None] = lambda seconds: None
    place: InputPosition | None = None
    spec: Any = None
    iterators_per_pass: int | None = None

    def __post_init__(self) -> None:
        together = group if self.size is None else split
        self._runs = together(self.dataset, self.parts)
        if not self.is_for_fit:
            self.dataset = self._runs
        # The iterator that goes on from one iteration to the next, and how many to leave out.
        self._now: tf.data.Iterator | None = None
        self._made = itertools.count()
        self._ahead = self.missed or (lambda: (0, 0))
        # Tells Keras how many batches of a pass it is not going to see.
        self.shorten_pass: Callable[[int], None] = lambda batches: None

    def __iter__(self) -> Any:
        self.on_iter()
        (passes, batches), self._ahead = self._ahead(), lambda: (0, 0)
        self.shorten_pass(batches)
        if self.each is None:
            per_pass = self.iterators_per_pass or 1
            # Keras reads the first iterator of a pass only, but each draws an order of its own.
            is_spare = self.is_for_fit and next(self._made) % per_pass > 0
            for _ in range(passes * per_pass + is_spare):
                draw_orders(self.dataset)
            rest = self._behind(batches)
            if is_spare:
                return self._for_fit(functools.partial(begin, rest))
            is_late = self.missed is not None and self.iterators_per_pass is None
            elements = begin(_late(rest) if is_late else rest)
        else:
            elements = self._now = self._now or begin(self._behind(passes * self.each + batches))
            if self.counts:
                elements = begin(self._going_on.take(self.each - batches))
        return self._for_fit(lambda: elements) if self.is_for_fit else elements

    @functools.cached_property
    def _going_on(self) -> tf.data.Dataset:
        """What the iterator that goes on yields; TensorFlow lets it be read in few traces only."""
        now = self._now
        return tf.data.Dataset.range(self.each).map(as_it_is(lambda _: now.get_next()))

    def _for_fit(self, elements: Callable[[], tf.data.Iterator]) -> WorkerIterator:
        return WorkerIterator(elements, self.parts, self.size, self.on_wait, self.place)

    def _behind(self, batches: int) -> tf.data.Dataset:
        """Returns what a new iterator reads that is to leave out some batches."""
        if self.place is not None:
            self.place.begin(batches)
        return self.dataset.skip(batches) if batches and self.place is None else self.dataset

    @property
    def element_spec(self) -> Any:
        # As the program knows it.
        spec = self.spec or self._runs.element_spec
        return spec.batch if isinstance(spec, Part) else spec

    def cardinality(self) -> tf.Tensor:
        if self.batches_per_epoch is not None:
            return tf.constant(self.batches_per_epoch, tf.int64)
        return self._runs.cardinality()

    def reduce(self, initial_state: Any, reduce_func: Callable) -> Any:
        """Reduces the dataset; a loop over it in a tf.function becomes this."""
        iterator = iter(self)

        def body(batch: Any, state: Any) -> tuple:
            state = reduce_func(state, batch.get_value())
            return iterator.get_next_as_optional(), state

        _, state = tf.while_loop(
            lambda batch, state: batch.has_value(),
            body,
            [iterator.get_next_as_optional(), initial_state],
            parallel_iterations=1,
        )
        return state


def position(epochs: int, steps_per_epoch: int | None, length: int) -> tuple[int, int]:
    """Returns how many passes over an input some epochs of Keras take, and batches besides.

    Its `length` is negative if it has no end, or if that is unknown.
    """
    if not steps_per_epoch:
        return epochs, 0
    # An epoch ends early where a pass does.
    passes, epochs = divmod(epochs, -(-length // steps_per_epoch)) if length > 0 else (0, epochs)
    return passes, epochs * steps_per_epoch


def prefetch(dataset: tf.data.Dataset, device: str) -> tf.data.Dataset:
    """Returns a dataset whose batches are on a GPU before they are asked for.

    So they are copied while a step computes. Its iterator is to be read outside of functions. Where
    the device is the host, the dataset is returned as it is, and also if the batches have something
    that TensorFlow keeps in the host's memory.
    """
    specs = tf.nest.flatten(dataset.element_spec)
    can_move = all(
        isinstance(s, tf.TensorSpec) and s.dtype not in (tf.string, tf.int32, tf.variant)
        for s in specs
    )
    if device.endswith("CPU:0") or not can_move:
        return dataset
    return dataset.apply(tf.data.experimental.prefetch_to_device(device, 1))
