"""Spreads a worker's own batches over consecutive steps in proportion to its share.

With a share of 3/4, three batches last for four steps, and each step takes three quarters of a
batch. Such a piece may consist of the end of one batch and the start of the next. If the batches
cannot be joined because their shapes vary, each lasts for a whole number of steps instead.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.elements import map_elements, no_autograph, on_elements
from tf_syncdist.data.batches.ratios import with_ratio
from tf_syncdist.data.sources.turn_cycle import Portion


@dataclasses.dataclass(frozen=True)
class ShareSplitter:
    """Splits the batches of one input into `Part`s, whose `share` is their number of examples.

    Attributes:
        portion: This worker's share, which must not be zero.
        full_size: If all batches but the last have this size, the last lasts for fewer steps.
        steps: The number of steps in a pass, if it is certain to suffice. Empty pieces complete it.
        omits_empty: Whether to drop empty pieces otherwise.
        check: Is given the index and each batch, and returns that batch.
    """

    portion: Portion
    full_size: int | None = None
    steps: int = 0
    omits_empty: bool = False
    check: Callable[[tf.Tensor, Any], Any] = lambda index, batch: batch

    def has_uneven_pieces(self, spec: Any) -> bool:
        """Returns whether the pieces of batches with a spec cannot all have the worker's share."""
        return self.portion.total % self.portion.own > 0 and not _can_join(spec)

    def split(self, batches: tf.data.Dataset) -> tf.data.Dataset:
        spec, count = batches.element_spec, int(batches.cardinality())
        is_even = not self.has_uneven_pieces(spec)
        joins = is_even and self.portion.total % self.portion.own > 0
        numbered = map_elements(batches.enumerate(), lambda pair: (pair[0], self.check(*pair)))
        if joins:
            pairs = map_elements(numbered.window(2, shift=1), _with_successor)
        else:
            pairs = map_elements(numbered, lambda pair: (*pair, pair[1], tf.constant(False)))

        def ranges(pair: tuple) -> tf.data.Dataset:
            index, batch, successor, has_successor = pair
            sizes = rows.batch_size(batch), rows.batch_size(successor)
            found = self._ranges(index, *sizes, has_successor, index == count - 1, is_even)
            # The tensors of the batches are not duplicated.
            copies = tf.data.Dataset.from_tensors((batch, successor)).repeat()
            return tf.data.Dataset.zip((tf.data.Dataset.from_tensor_slices(found), copies))

        of_steps = pairs.flat_map(on_elements(ranges, pairs.element_spec))
        with_ratio(of_steps, self.portion.own, self.portion.total, is_spread=True)
        pieces = map_elements(of_steps, functools.partial(_piece, joins))
        if self.steps and count > 0:
            return pieces.apply(tf.data.experimental.assert_cardinality(self.steps))
        if self.omits_empty:
            return pieces.filter(no_autograph(lambda piece: piece.share > 0))
        return pieces

    def _ranges(
        self,
        index: tf.Tensor,
        size: tf.Tensor,
        next_size: tf.Tensor,
        has_next: tf.Tensor,
        is_last: tf.Tensor,
        is_even: bool,
    ) -> tuple[tf.Tensor, ...]:
        """Describes the steps that begin within a batch.

        Returns:
            For each step: its number, its start and stop row, and its rows of the next batch.
        """
        # The pattern repeats with each cycle of the shares, which keeps the products small.
        place = index % self.portion.own
        first, stop = self._first_step(place), self._first_step(place + 1)
        if is_even:
            edges = self._row_at(tf.range(first, stop + 1), place, self._full(size))
        else:
            edges = tf.range(stop - first + 1) * self._full(size) // (stop - first)
        edges = tf.minimum(edges, size)
        count = stop - first
        is_short = size < self._full(size)
        count = tf.where(is_short, tf.math.count_nonzero(edges[:-1] < size), count)
        if self.steps:
            count = tf.where(is_last, self.steps - self._first_step(index), count)
        numbers = tf.range(count)
        starts, stops = (tf.gather(edges, tf.minimum(numbers + i, stop - first)) for i in (0, 1))
        borrowed = tf.minimum(self._row_at(stop, place + 1, self._full(next_size)), next_size)
        borrows = has_next & tf.equal(numbers, stop - first - 1)
        return numbers, starts, stops, tf.where(borrows, borrowed, tf.zeros_like(borrowed))

    def _full(self, size: tf.Tensor) -> tf.Tensor:
        return tf.maximum(size, self.full_size or 0)

    def _first_step(self, index: tf.Tensor) -> tf.Tensor:
        """Returns the first step that begins within or after a batch."""
        return -(-index * self.portion.total // self.portion.own)

    def _row_at(self, step: tf.Tensor, index: tf.Tensor, size: tf.Tensor) -> tf.Tensor:
        """Returns the row of a batch at which a step begins; beyond its end for a later step."""
        own, total, before = self.portion
        # Rounding at the workers' common boundaries makes their pieces add up to a whole batch. For
        # a piece of less than one row, it could make a step begin before its predecessor.
        offset = tf.where(size * own >= total, tf.constant(before, tf.int64), 0)
        return step * size * (offset + own) // total - step * size * offset // total - index * size


def _can_join(spec: Any) -> bool:
    return all(
        type(leaf) is tf.TensorSpec and leaf.shape.rank and leaf.shape[1:].is_fully_defined()
        for leaf in tf.nest.flatten(spec)
    )


def _with_successor(window: tuple) -> tuple:
    """Returns a batch's index, the batch, the next one or else itself, and whether there is one."""
    numbered, last = tf.data.Dataset.zip(window), window[0].cardinality() - 1
    index, batch = numbered.take(1).get_single_element()
    _, successor = numbered.skip(last).get_single_element()
    return index, batch, successor, last > 0


def _piece(joins: bool, step: tuple) -> rows.Part:
    (number, start, stop, borrowed), (batch, successor) = step
    size, examples = rows.batch_size(batch), stop - start + borrowed
    # An empty piece holds one row that does not count.
    is_empty = tf.equal(examples, 0)
    start, stop = tf.where(is_empty, size - 1, start), tf.where(is_empty, size, stop)
    piece = _fraction(batch, start, stop)
    if joins:
        rest = _fraction(successor, tf.zeros_like(borrowed), borrowed)
        piece = tf.nest.map_structure(lambda *tensors: tf.concat(tensors, 0), piece, rest)
    return rows.Part(piece, tf.cast(examples, tf.float32), number, rows.extent_of(size))


def _fraction(batch: Any, start: tf.Tensor, stop: tf.Tensor) -> Any:
    """Returns some rows of a batch. Those of a zipped batch of another size are in proportion."""
    size = tf.maximum(rows.batch_size(batch), 1)

    def of_tensor(tensor: Any) -> Any:
        if not rows.has_batch_axis(tensor):
            return tensor
        first, last = (row * rows.row_count(tensor) // size for row in (start, stop))
        return rows.between(tensor, first, tf.maximum(last, first + tf.sign(stop - start)))

    return tf.nest.map_structure(of_tensor, batch)
