"""The pieces of a batch that workers share out, of which each prepares only those that it needs.

Who computes which pieces is known only when a step begins, and changes if a worker is lost. So the
input prepares the rows that a worker had in the last step, and brings along what all rows are made
of. Whatever else it needs is prepared in the step.
"""

import functools
import itertools
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.strategies.data import rows
from tf_syncdist.strategies.data.deals import bounds
from tf_syncdist.strategies.data.pipelines import SEEN_ROWS, See, Step, Waiting, is_fixed, put_off
from tf_syncdist.strategies.data.rows import as_it_is
from tf_syncdist.strategies.data.sharding import in_order
from tf_syncdist.strategies.data.trials import treats_rows_alone
from tf_syncdist.strategies.tf_internals import adapter
from tf_syncdist.strategies.tf_internals import dataset_operations as operations

_HOST = "/CPU:0"
_UNEQUAL = (
    "Expected arguments of `strategy.run` with one row for each example for elastic=True, because "
    "they are cut into pieces. Received: tensors of different lengths. Let the function take all "
    "others from outside, not as arguments."
)


_names: weakref.WeakKeyDictionary[tf.data.Dataset, str] = weakref.WeakKeyDictionary()
_numbers = itertools.count()


class Unprepared(NamedTuple):
    """A batch of which only some rows are prepared.

    Args:
        source: What all rows are made of.
        prepared: The rows from `first` to before `last`, if there are any. They are wrapped, or
            Keras would trace its step again whenever there are more or fewer.
        dataset: Its only key stands for the dataset, since a trace is good for that one only.
    """

    source: Any
    prepared: tf.Tensor
    first: tf.Tensor
    last: tf.Tensor
    dataset: dict[str, tf.Tensor]


class Preparer(NamedTuple):
    """How the batches of a dataset are made of those of a source.

    Args:
        waiting: The source, and what is left to do to each of its batches.
        by_rows: Whether that can be done to some rows alone.
        spec: What a batch is like.
        size: How many rows every batch has; `None` if they may differ.
        name: Stands for the dataset.
    """

    waiting: Waiting
    by_rows: bool
    spec: Any
    size: int | None
    name: str = ""

    def dataset(
        self, expected: Callable[[bool], tuple], see: See, repeats: bool
    ) -> tf.data.Dataset:
        """Returns `Unprepared` batches, or those of all passes without end.

        `expected` is told whether rows can be prepared alone. It returns the first piece to
        prepare, the one behind the last, and of how many.
        """

        def wanted() -> list[np.ndarray]:
            return [np.array(expected(self.by_rows), np.int64)]

        @as_it_is
        def begin(number: tf.Tensor, source: Any) -> Unprepared:
            like, size = tf.TensorSpec([3], tf.int64), rows.batch_size(source)
            (found,) = adapter.call_python(wanted, [], [like])
            first, last = tf.unstack(tf.minimum(found[:2] * size // found[2], size))
            prepared = tf.cond(
                first < last,
                lambda: _wrapped(self._looked_at(see, number, rows.between(source, first, last))),
                tf.raw_ops.OptionalNone,
            )
            with tf.control_dependencies([self._look(see, number, source)]):
                return Unprepared(source, prepared, first, last, {self.name: first})

        source = self.waiting.source.repeat() if repeats else self.waiting.source
        return source.enumerate().map(begin).prefetch(1)

    def _looked_at(self, see: See, number: tf.Tensor, source: Any) -> Any:
        batch = self.waiting.prepare(source)
        if self.by_rows:
            return batch
        return rows.seen(batch, lambda tensors: see(number, lambda: tensors))

    def _look(self, see: See, number: tf.Tensor, source: Any) -> tf.Tensor:
        if not self.by_rows:
            return number
        some = rows.between(source, 0, SEEN_ROWS)
        return see(number, lambda: some, lambda: self.waiting.until_random().prepare(some))


def preparer_of(dataset: tf.data.Dataset, worker: int) -> Preparer | None:
    """Returns how a dataset is prepared; `None` if that is unknown, or cannot wait."""
    found, spec = _put_off(in_order(dataset), worker), dataset.element_spec
    if found is None or not all(isinstance(s, tf.TensorSpec) for s in tf.nest.flatten(spec)):
        return None
    return found._replace(spec=spec, name=_names.setdefault(dataset, f"dataset_{next(_numbers)}"))


def _put_off(dataset: tf.data.Dataset, worker: int) -> Preparer | None:
    name = operations.kind(dataset)
    if name in operations.BATCHES:
        return _of_rows(operations.Batching(dataset), worker)
    is_map = name in operations.MAPS
    if not (is_map or operations.is_by_place(dataset)) or name == "Cache":
        return None
    below = _put_off(operations.inputs(dataset)[0], worker)
    if below is None:
        return None
    source, steps = below.waiting
    if not is_map:
        return below._replace(waiting=Waiting(operations.again(dataset, source), steps))
    mapped = operations.Mapped(dataset)
    if not mapped.can_wait:
        return None
    waiting = Waiting(source, (*steps, Step(mapped.for_worker(worker), None, mapped.is_random)))
    return below._replace(waiting=waiting, by_rows=below.by_rows and treats_rows_alone(dataset))


def _of_rows(batching: operations.Batching, worker: int) -> Preparer | None:
    waiting = put_off(batching.source, worker, keeps_rows=False, anew=True)
    # Python that is called in order sees all rows, unless a worker leaves out whole batches.
    whole = put_off(batching.source, worker, keeps_rows=False, any_order=True, anew=True)
    by_rows = bool(waiting.steps) or not whole.steps
    waiting = waiting if by_rows else whole
    if not (batching.is_plain and is_fixed(waiting.source.element_spec)):
        return None
    # As many at a time as the program has allowed.
    calls = waiting.parallel_calls
    at_once = 1 if calls is None else int(calls) if calls > 0 else 32

    def prepare(source: Any) -> Any:
        made = batching.source.element_spec
        dtypes = tf.nest.map_structure(lambda spec: spec.dtype, made)
        return tf.map_fn(
            as_it_is(waiting.prepare),
            source,
            fn_output_signature=dtypes,
            parallel_iterations=at_once,
        )

    count, size = int(waiting.source.cardinality()), batching.size
    is_full = count == tf.data.INFINITE_CARDINALITY or (count >= 0 and count % size == 0)
    source = waiting.source.batch(size, batching.drops_remainder)
    is_random = waiting.until_random() != waiting
    steps = (Step(prepare, None, is_random),) if waiting.steps else ()
    sized = size if is_full or batching.drops_remainder else None
    return Preparer(Waiting(source, steps), by_rows, None, sized)


def _wrapped(batch: Any) -> tf.Tensor:
    return tf.raw_ops.OptionalFromValue(components=tf.nest.flatten(batch))


def _has_value(wrapped: tf.Tensor) -> tf.Tensor:
    return tf.raw_ops.OptionalHasValue(optional=wrapped)


def _unwrapped(wrapped: tf.Tensor, spec: Any) -> Any:
    specs = tf.nest.flatten(spec)
    shapes = [[None, *s.shape[1:]] if s.shape.rank else s.shape for s in specs]
    found = tf.raw_ops.OptionalGetValue(
        optional=wrapped, output_types=[s.dtype for s in specs], output_shapes=shapes
    )
    return tf.nest.pack_sequence_as(spec, found)


class BatchPiece(NamedTuple):
    """One piece of a batch: its number, how much of the batch it is, and its tensors."""

    number: tf.Tensor
    share: tf.Tensor
    rows: list


class PiecesOfBatch:
    """Emits pieces of the arguments of a step. They stay on the host until they are cut.

    Args:
        arguments: Those given by position, and those given by name.
        most: How many pieces a batch has at most, and
        least_rows: how many examples each has at least, if there are so many.
        preparer: For an argument that is `Unprepared`.
        is_of_keras: Whether all tensors are those of a batch, even if their lengths differ.

    Attributes:
        count: How many pieces this batch has.
        spec: What a `BatchPiece` is like.
    """

    def __init__(
        self,
        arguments: tuple,
        most: int,
        least_rows: int = 1,
        preparer: Preparer | None = None,
        is_of_keras: bool = False,
    ) -> None:
        self.again = functools.partial(
            type(self), arguments, most, least_rows, preparer, is_of_keras
        )
        self._is_of_keras = is_of_keras
        given = arguments[0][0] if is_of_keras else None
        self._unprepared = given if isinstance(given, Unprepared) else None
        self._preparer = preparer if self._unprepared is not None else None
        self._arguments = arguments if self._preparer is None else ((self._preparer.spec,), {})
        self._places = [n for n, v in enumerate(tf.nest.flatten(self._arguments)) if _has_rows(v)]
        with tf.device(_HOST):
            self._whole = [tf.nest.flatten(self._arguments)[n] for n in self._places]
            size = self._whole[0].shape[:1].num_elements() if self._whole else most
            if self._preparer is not None and self._unprepared is not None:
                self._whole, size = self._unprepared.source, self._preparer.size
            self._size = tf.cast(size or rows.batch_size(self._whole), tf.int64)
            self.count = tf.cast(tf.clip_by_value(self._size // least_rows, 1, most), tf.int32)
        # Programs may count on a size that is known.
        self._count = size and max(1, min(size // least_rows, most))
        self._rows = size // self._count if size and size % self._count == 0 else None
        flat = tf.nest.flatten(self._arguments)
        specs = [self._spec_of(flat[n]) for n in self._places]
        self.spec = BatchPiece(tf.TensorSpec((), tf.int32), tf.TensorSpec((), tf.float32), specs)

    def arguments(self, of_piece: list) -> tuple:
        """Returns the arguments of the step with the rows of a piece in them."""
        flat = tf.nest.flatten(self._arguments)
        for place, value in zip(self._places, of_piece, strict=True):
            flat[place] = value
        return tf.nest.pack_sequence_as(self._arguments, flat)

    def checks(self) -> list[tf.Operation]:
        """Emits what fails if it is not known which tensors have a row for each example."""
        if self._is_of_keras or len(self._whole) < 2:
            return []
        sizes = [rows.rows(value) for value in self._whole]
        alike = tf.reduce_all(tf.equal(sizes, self._size))
        return [tf.raw_ops.Assert(condition=alike, data=[_UNEQUAL, tf.stack(sizes)])]

    def for_share(self, numbers: tf.Tensor) -> Callable[[tf.Tensor], BatchPiece]:
        """Returns what emits one of the pieces with these numbers."""
        given, preparer = self._unprepared, self._preparer
        if given is not None and preparer is not None and not preparer.by_rows:
            with tf.device(_HOST):
                is_missing = tf.logical_and(tf.size(numbers) > 0, ~_has_value(given.prepared))
                prepare = functools.partial(preparer.waiting.prepare, self._whole)
                before = given.prepared
                prepared = tf.cond(is_missing, lambda: _wrapped(prepare()), lambda: before)
                given = given._replace(prepared=prepared, first=tf.zeros_like(self._size))
        return functools.partial(self._piece, given)

    def _piece(self, given: Unprepared | None, number: tf.Tensor) -> BatchPiece:
        with tf.device(_HOST):
            count = tf.cast(self.count, tf.int64)
            first, last = bounds(tf.cast(number, tf.int64), count, self._size)
            if given is None:
                found = rows.piece(self._whole, number, count, least=0)
            else:
                flat = tf.nest.flatten(self._prepared(given, first, last))
                found = [flat[n] for n in self._places]
            for value, spec in zip(found, self.spec.rows, strict=True):
                if isinstance(value, tf.Tensor):
                    value.set_shape(spec.shape)
            return BatchPiece(number, rows.share_of(last - first, self._size), found)

    def _prepared(self, given: Unprepared, first: tf.Tensor, last: tf.Tensor) -> Any:
        preparer = self._preparer
        assert preparer is not None

        def there() -> Any:
            prepared = _unwrapped(given.prepared, preparer.spec)
            return rows.between(prepared, first - given.first, last - given.first)

        if not preparer.by_rows:
            return there()
        is_there = _has_value(given.prepared) & (given.first <= first) & (last <= given.last)
        return tf.cond(
            is_there,
            there,
            lambda: preparer.waiting.prepare(rows.between(self._whole, first, last)),
        )

    def _spec_of(self, value: Any) -> tf.TypeSpec:
        shape = value.shape
        size = (
            self._rows
            if self._preparer is not None or shape[:1] == self._whole[0].shape[:1]
            else None
        )
        shape = tf.TensorShape([size]).concatenate(shape[1:]) if shape.rank else shape
        if isinstance(value, tf.RaggedTensor):
            splits = value.row_splits.dtype
            return tf.RaggedTensorSpec([None, *shape[1:]], value.dtype, value.ragged_rank, splits)
        if isinstance(value, tf.SparseTensor):
            return tf.SparseTensorSpec([None, *shape[1:]], value.dtype)
        return tf.TensorSpec(shape, value.dtype)


def _has_rows(value: Any) -> bool:
    kinds = (tf.Tensor, tf.RaggedTensor, tf.SparseTensor, tf.TensorSpec)
    return isinstance(value, kinds) and not hasattr(value, "assign") and rows.has_batch_axis(value)
