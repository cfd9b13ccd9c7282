"""A worker's input as a `tf.distribute.DistributedDataset`, and the iterators over it."""

import dataclasses
import functools
import time
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.elements import map_elements, no_autograph
from tf_syncdist.data.batches.prefetching import DevicePrefetcher
from tf_syncdist.data.division.skip_control import SkipControl
from tf_syncdist.data.input_plan import InputStart, Reading
from tf_syncdist.data.passes import Passes
from tf_syncdist.data.seeker import Seeker
from tf_syncdist.data.sources.piece_reader import AgreedInput, PieceReader
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals.datasets import lifetime

# Keras (3.10 to 3.16) recognizes a distributed dataset by the name and the package of its class,
# which must be those of TensorFlow's own.
_KnownToKeras: Any = type(
    "DistributedDataset",
    (tf.distribute.DistributedDataset,),
    {"__module__": tf.distribute.DistributedDataset.__module__},
)


@dataclasses.dataclass(eq=False)
class WorkerDataset(_KnownToKeras):
    """What one worker reads.

    It uses tf.data's own iterator. TensorFlow's `MultiDeviceIterator` sometimes crashes when it is
    destroyed, and with several devices it cannot be read inside a loop.

    Attributes:
        dataset: This worker's batches.
        reading: How they are iterated.
        on_iter: Called whenever an iteration begins.
        passes: Puts each pass into the common order; `None` in a single process.
        seeker: Opens each iterator at its position, if training can resume within the input.
        skip_control: Skips the batches of replayed steps without preparing them.
        spec: The structure of the program's batches, if the elements are something else.
        agreed: Weights the pieces of workers that have their own batches.
        select: Turns an element into the batch of the step that `fit` is about to take.
        on_wait: Called with the seconds that `fit` has waited for each batch.
        shorten_pass: Tells Keras how many batches of the current pass it will not see.
        on_end: Called when `fit` has read all batches. It may set `successor`.
        for_fit: If a dataset function has created the input, returns what a `fit` call reads.
        global_batch_size: The size of a full batch over all replicas, if it is known.
        successor: If set, `fit` reads the rest of the epoch from this iterator instead.
    """

    dataset: tf.data.Dataset
    reading: Reading
    on_iter: Callable[[], None] = lambda: None
    passes: Passes | None = None
    seeker: Seeker | None = None
    skip_control: SkipControl | None = None
    spec: Any = None
    agreed: AgreedInput | None = None
    select: Callable[[Any], Any] = lambda element: element
    on_wait: Callable[[float], None] = lambda seconds: None
    shorten_pass: Callable[[int], None] = lambda batches: None
    on_end: Callable[[], None] = lambda: None
    for_fit: Callable[[Any], Any] | None = None
    global_batch_size: int | None = None
    successor: Iterator[Any] | None = None

    def __post_init__(self) -> None:
        combine = sharding.group if self.reading.part_size is None else rows.split
        self._steps = combine(self.dataset, self.reading.parts)
        if not self.reading.is_for_fit:
            self.dataset = self._steps
        self._continued: tf.data.Iterator | None = None
        self._next_start = self.seeker.start if self.seeker else None

    def __iter__(self) -> Any:
        self.on_iter()
        start, self._next_start = self._next_start or InputStart(), None
        (missed, steps), batches = (
            self.seeker.position_after(start.epochs) if self.seeker else ((0, 0), 0)
        )
        self.shorten_pass(batches)
        if self.reading.steps_per_iteration is None:
            if self.passes is not None:
                self.passes.advance(missed)
                if start.steps:
                    self.passes.mark_used()
            begin = functools.partial(self._begin, steps + start.steps)
        else:
            if self._continued is None:
                self._continued = self._begin(steps + start.steps)
            remaining = self.reading.steps_per_iteration - batches - start.steps
            begin = functools.partial(self._continue, remaining)
        return FitIterator(self, begin) if self.reading.is_for_fit else begin()

    def restart_after(self, epochs: int) -> None:
        """Makes the next iteration open the input again, at the position after some epochs."""
        assert self.passes is not None
        self.close()
        self._next_start = InputStart(epochs)
        self.passes.restart()

    def _begin(self, steps: int) -> tf.data.Iterator:
        """Returns a new iterator over this worker's input, without the batches of `steps` steps."""
        devices = self.reading.prefetch_devices
        if self.agreed is not None and self.passes is not None:
            # A worker that replays all steps of a pass never opens it.
            self.passes.mark_used()
            return PieceReader(self.agreed, self._iterate, steps, devices)
        elements = self._iterate(steps)
        return DevicePrefetcher(elements, devices) if devices else elements

    def _iterate(self, steps: int) -> tf.data.Iterator:
        if self.passes is None:
            return lifetime.iterate(self.dataset)
        if tf.executing_eagerly():
            return self.passes.iterate(self._open(self.passes, steps))
        return iter(self.passes.emit_next_pass(self.dataset))

    def close(self) -> None:
        """Drops the iterator that persists across epochs, which would keep reading ahead."""
        self._continued = None
        self.__dict__.pop("_rest", None)

    def find_successor(self) -> bool:
        """Returns whether the epoch continues after the end of this input."""
        self.on_end()
        return self.successor is not None

    def release(self) -> None:
        """Frees the pipeline and its private caches, because another dataset replaces this one."""
        self.close()
        if self.passes is not None:
            self.passes.release()
        self.dataset = self._steps = self.seeker = None

    def _open(self, passes: Passes, steps: int) -> tf.data.Dataset:
        if self.seeker is None:
            return passes.open(self.dataset, self.reading.is_for_fit)
        if self.skip_control is not None:
            # The seeker counts batches, so the pipeline must not drop any meanwhile.
            self.skip_control.begin()
        dataset, number = self.seeker.open(self.dataset, steps, self.reading.is_for_fit)
        if self.skip_control is not None and number:
            self.skip_control.begin(number)
        return dataset

    def _continue(self, steps: int) -> tf.data.Iterator:
        return (
            lifetime.iterate(self._rest.take(steps))
            if self.reading.counts_steps
            else self._continued
        )

    @functools.cached_property
    def _rest(self) -> tf.data.Dataset:
        """A dataset that reads one more epoch from the iterator that persists across epochs.

        It is cached to limit captures.
        """
        iterator: Any = self._continued
        steps = tf.data.Dataset.range(self.reading.steps_per_iteration)
        return map_elements(steps, lambda _: iterator.get_next())

    @property
    def element_spec(self) -> Any:
        return rows.batch_of(self.spec or self._steps.element_spec)

    def cardinality(self) -> tf.Tensor:
        if self.reading.batches_per_epoch is not None:
            return tf.constant(self.reading.batches_per_epoch, tf.int64)
        return self._steps.cardinality()

    def reduce(self, initial_state: Any, reduce_func: Callable) -> Any:
        """Reduces the dataset; AutoGraph converts a `for` loop in a `tf.function` to this."""
        iterator = iter(self)

        def body(batch: Any, state: Any) -> tuple:
            graph = tf.compat.v1.get_default_graph()
            known = len(graph.get_operations())
            state = reduce_func(state, batch.get_value())
            # At its end, the input must know whether the loop takes steps with its batches.
            with tf.control_dependencies(graph.get_operations()[known:]):
                return iterator.get_next_as_optional(), state

        _, state = tf.while_loop(
            lambda batch, state: batch.has_value(),
            body,
            [iterator.get_next_as_optional(), initial_state],
            parallel_iterations=1,
        )
        return state


class FitIterator(Iterator):
    """Reads the batches of one step at a time for `fit`, and starts reading only when asked.

    For a tf.data iterator, Keras unwraps an `Optional` in each step, which takes as long as reading
    the batch. Splitting a step's batches in the pipeline would cost a small model a tenth of a
    step. `OutOfRangeError` ends the epoch.
    """

    def __init__(self, source: WorkerDataset, begin: Callable[[], tf.data.Iterator]) -> None:
        self._source = source
        self._begin = begin
        self._steps = 0

    @functools.cached_property
    def _elements(self) -> tf.data.Iterator:
        return self._begin()

    @property
    def has_static_size(self) -> bool:
        """Whether all batches are known to have the same number of examples."""
        spec = rows.batch_of(self._source.dataset.element_spec)
        leaves = tf.nest.flatten(spec, expand_composites=True)
        return all(
            leaf.shape[:1].is_fully_defined() for leaf in leaves if rows.has_batch_axis(leaf)
        )

    def __next__(self) -> Any:
        if self._source.successor is None:
            try:
                return self._next_own()
            except tf.errors.OutOfRangeError:
                if self._steps % self._source.reading.steps_per_execution:
                    self._steps = 0
                    # Keras then completes the execution with fewer steps.
                    raise StopIteration from None
                if not self._source.find_successor():
                    raise
        # Keras keeps this iterator until the end of an epoch of unknown length.
        vars(self).pop("_elements", None)
        assert self._source.successor is not None
        return next(self._source.successor)

    def _next_own(self) -> Any:
        elements, started = self._elements, time.monotonic()
        element = self._read(elements)
        # A `PieceReader` also waits for the other workers.
        is_agreed = isinstance(elements, PieceReader)
        self._source.on_wait(elements.read_seconds if is_agreed else time.monotonic() - started)
        self._steps += 1
        return self._source.select(element)

    def _read(self, elements: tf.data.Iterator) -> Any:
        source = self._source
        if source.skip_control is not None:
            return source.skip_control.read(elements)
        if source.reading.parts == 1:
            return elements.get_next()
        if source.reading.part_size is None:
            return variable_adapter.per_replica(
                [elements.get_next() for _ in range(source.reading.parts)]
            )
        stacked = elements.get_next()
        # Otherwise all batches would pass through the first GPU.
        with tf.device("/CPU:0"):
            columns = [
                tf.split(tensor, source.reading.parts) for tensor in tf.nest.flatten(stacked)
            ]
        return variable_adapter.per_replica(
            [tf.nest.pack_sequence_as(stacked, part) for part in zip(*columns, strict=True)]
        )


def continued(first: Any, iterator: tf.data.Iterator) -> tf.data.Dataset:
    """Returns a dataset of a batch that was read from an iterator, and the iterator's others."""
    optionals = map_elements(tf.data.Dataset.counter(), lambda _: iterator.get_next_as_optional())
    values = optionals.take_while(no_autograph(lambda optional: optional.has_value()))
    rest = map_elements(values, lambda optional: optional.get_value())
    return tf.data.Dataset.from_tensors(first).concatenate(rest)
