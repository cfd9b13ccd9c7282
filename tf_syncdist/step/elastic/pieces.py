"""Slices the arguments of an elastic step into the pieces that workers are assigned."""

import functools
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.elastic_batches import (
    CallSite,
    Preparer,
    Unprepared,
    has_value,
    unwrapped,
)

_HOST = "/CPU:0"
_UNEQUAL = (
    "With elastic=True, the tensor arguments of `strategy.run` must have one row for each example, "
    "because they are split among workers. Received: tensors of different lengths. Capture all "
    "other tensors in the step function instead of passing them as arguments."
)


class BatchPiece(NamedTuple):
    """One piece of a batch: its index, its fraction of the batch, and its tensors."""

    number: tf.Tensor
    share: tf.Tensor
    rows: list


class PiecesOfBatch:
    """Emits pieces of the arguments of a step. They stay on the host until they are sliced.

    Args:
        arguments: The step's positional arguments and its keyword arguments.
        max_pieces: The maximum number of pieces in a batch.
        min_rows: The minimum number of examples in a piece, if the batch has that many.
        preparer: Prepares the rows of an `Unprepared` argument.
        is_of_keras: Whether all tensors belong to a batch, even if their lengths differ.
        subdivision: Multiplies the number of pieces, of which a pass then takes several.
        equal_sizes: Whether to make fewer pieces if only that gives them a static size.

    Attributes:
        count: The number of pieces in this batch.
        static_size: Its number of examples, if that is known while the step is traced.
        spec: The structure of a `BatchPiece`.
    """

    def __init__(
        self,
        arguments: tuple,
        max_pieces: int,
        min_rows: int = 1,
        preparer: Preparer | None = None,
        is_of_keras: bool = False,
        subdivision: int = 1,
        equal_sizes: bool = False,
    ) -> None:
        self.again = functools.partial(
            type(self),
            arguments,
            max_pieces,
            min_rows,
            preparer,
            is_of_keras,
            subdivision,
            equal_sizes,
        )
        self._subdivision, max_pieces = subdivision, max_pieces * subdivision
        self._is_of_keras = is_of_keras
        given = arguments[0][0] if is_of_keras else None
        self._unprepared = given if isinstance(given, Unprepared) else None
        self._preparer = preparer if self._unprepared is not None else None
        self._arguments = arguments if self._preparer is None else ((self._preparer.spec,), {})
        self._places = [n for n, v in enumerate(tf.nest.flatten(self._arguments)) if _has_rows(v)]
        with tf.device(_HOST):
            self._whole = [tf.nest.flatten(self._arguments)[n] for n in self._places]
            size = self._whole[0].shape[:1].num_elements() if self._whole else max_pieces
            if self._preparer is not None and self._unprepared is not None:
                self._whole, size = self._unprepared.source, self._preparer.size
            self._size = tf.cast(size or rows.batch_size(self._whole), tf.int64)
        # A preparer has no size if the last batch is short, but this trace may be for a full one.
        self.static_size = size or rows.static_size(self._whole)
        # A program may rely on a static batch size.
        self._rows = None
        if self.static_size and subdivision == 1:
            max_pieces = max(1, min(self.static_size // min_rows, max_pieces))
            if equal_sizes:
                max_pieces = max_equal_pieces(self.static_size, max_pieces)
            self._rows = None if self.static_size % max_pieces else self.static_size // max_pieces
        with tf.device(_HOST):
            self.count = tf.cast(tf.clip_by_value(self._size // min_rows, 1, max_pieces), tf.int32)
        flat = tf.nest.flatten(self._arguments)
        specs = [self._spec_of(flat[n]) for n in self._places]
        self.spec = BatchPiece(tf.TensorSpec((), tf.int32), tf.TensorSpec((), tf.float32), specs)

    def arguments(self, of_piece: list) -> tuple:
        """Returns the step's arguments with the global batch replaced by one slice of it."""
        flat = tf.nest.flatten(self._arguments)
        for place, value in zip(self._places, of_piece, strict=True):
            flat[place] = value
        return tf.nest.pack_sequence_as(self._arguments, flat)

    def checks(self) -> list[tf.Operation]:
        """Emits an assertion that all tensor arguments have one row for each example."""
        if self._is_of_keras or len(self._whole) < 2:
            return []
        sizes = [rows.row_count(value) for value in self._whole]
        are_equal = tf.reduce_all(tf.equal(sizes, self._size))
        return [tf.raw_ops.Assert(condition=are_equal, data=[_UNEQUAL, tf.stack(sizes)])]

    def piece(self, number: tf.Tensor, stop: tf.Tensor | None = None) -> BatchPiece:
        """Returns piece `number` of the global batch, joined with the others before `stop`."""
        given = self._unprepared
        with tf.device(_HOST):
            count = tf.cast(self.count, tf.int64)
            ends = (number, number + 1 if stop is None else stop)

            def rows_of(size: tf.Tensor) -> list[tf.Tensor]:
                return [rows.bounds(tf.cast(end, tf.int64), count, size)[0] for end in ends]

            first, last = rows_of(self._size)
            if given is None:
                found = [rows.between(v, *rows_of(rows.row_count(v))) for v in self._whole]
            else:
                flat = tf.nest.flatten(self._prepared(given, first, last))
                found = [flat[n] for n in self._places]
            for value, spec in zip(found, self.spec.rows, strict=True):
                if isinstance(value, tf.Tensor):
                    value.set_shape(spec.shape)
            replica = number // self._subdivision
            return BatchPiece(replica, rows.share_of(last - first, self._size), found)

    def _prepared(self, given: Unprepared, first: tf.Tensor, last: tf.Tensor) -> Any:
        preparer = self._preparer
        assert preparer is not None

        def from_input() -> Any:
            prepared = unwrapped(given.prepared, preparer.spec)
            return rows.between(prepared, first - given.first, last - given.first)

        is_prepared = has_value(given.prepared) & (given.first <= first) & (last <= given.last)
        return tf.cond(
            is_prepared,
            from_input,
            lambda: preparer.prepare(rows.between(self._whole, first, last), CallSite.IN_STEP),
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


def max_equal_pieces(size: int, limit: int) -> int:
    """Returns the largest number of pieces, up to `limit`, that divides a batch evenly."""
    return max(count for count in range(1, limit + 1) if size % count == 0)


def _has_rows(value: Any) -> bool:
    kinds = (tf.Tensor, tf.RaggedTensor, tf.SparseTensor, tf.TensorSpec)
    return isinstance(value, kinds) and not hasattr(value, "assign") and rows.has_batch_axis(value)
