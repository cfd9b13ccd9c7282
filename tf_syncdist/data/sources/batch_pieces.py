"""Splits each of a worker's own batches into pieces for consecutive steps."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.assignment import bounds
from tf_syncdist.data.batches.elements import map_elements, no_autograph, reporting
from tf_syncdist.data.batches.ratios import with_ratio
from tf_syncdist.data.order.randomness import depends_on_batch
from tf_syncdist.data.sources.batch_turns import BatchTurns
from tf_syncdist.data.sources.source_plan import OwnNode, SourcePlan, cuts_of
from tf_syncdist.tf_internals.datasets import nodes

_KEEPS_ORDER = (*nodes.MAPS, *nodes.CACHES, "AssertCardinality", "Options", "Prefetch", "Zip")


class ShortBatch(NamedTuple):
    """Describes a pipeline in which only the last batch can be short.

    Attributes:
        full_size: The size of the other batches.
        first_index: A smaller batch before this index is due to a `map`, and counts as full.
        steps: The length of one process's pass, if the workers' parts are even enough to keep it.
    """

    full_size: int
    first_index: int = 0
    steps: int | None = None


def short_batch_of(plan: SourcePlan, batches: int, num_workers: int) -> ShortBatch | None:
    """Returns how to recognize a worker's short last batch, in a pass of `batches` batches."""
    keeps_size = True
    while isinstance(plan, OwnNode) and nodes.kind(plan.node) in _KEEPS_ORDER:
        keeps_size &= not (nodes.kind(plan.node) in nodes.MAPS and depends_on_batch(plan.node))
        plan = plan.inputs[0]
    if nodes.kind(plan.node) not in nodes.BATCHES:
        return None
    size = nodes.argument(plan.node, "batch_size")
    if batches < 0:
        return ShortBatch(size, 0 if keeps_size else tf.int64.max)
    cycles = (batches - 1) // num_workers
    is_even = takes_single_examples(plan)
    return ShortBatch(size, 0 if keeps_size else cycles, batches if is_even else None)


def full_batch_size(plan: SourcePlan) -> int | None:
    """Returns the size of all of a worker's batches but its last, if they are known to have one."""
    short = short_batch_of(plan, tf.data.UNKNOWN_CARDINALITY, 1)
    return None if short is None or short.first_index else short.full_size


def takes_single_examples(plan: SourcePlan) -> bool:
    """Returns whether workers take turns with the examples that the plan's last `batch` groups."""
    while isinstance(plan, OwnNode) and nodes.kind(plan.node) in _KEEPS_ORDER:
        plan = plan.inputs[0]
    is_single = all(cut.block == 1 and not cut.owners for cut in cuts_of(plan))
    return is_single and isinstance(plan, OwnNode)


@dataclasses.dataclass(frozen=True)
class BatchSplitter:
    """Splits the batches of one input.

    Attributes:
        pieces: The number of pieces in a full batch.
        first_piece: The piece that comes first. If it is the worker's index, every step has one
            piece of each size, which add up to the global batch size.
        with_sizes: Whether to yield `Part`s, whose `share` is their number of examples. Otherwise
            an empty piece repeats an example.
        on_padding: Called when that happens.
        turns: The pieces to take of the last batches, if workers share those.
        omits_empty: Whether a batch with fewer examples than `pieces` lasts for fewer steps.
        short_batch: If set too, a short last batch lasts for fewer steps in proportion.
        check: Is given the index and each batch, and returns that batch.
    """

    pieces: int
    first_piece: int = 0
    with_sizes: bool = False
    on_padding: Callable[[], None] = lambda: None
    turns: BatchTurns | None = None
    omits_empty: bool = False
    short_batch: ShortBatch | None = None
    check: Callable[[tf.Tensor, Any], Any] = lambda index, batch: batch

    def split(self, batches: tf.data.Dataset) -> tf.data.Dataset:
        count = int(batches.cardinality())
        copies = batches.enumerate().flat_map(no_autograph(functools.partial(self._copies, count)))
        if self.short_batch is not None or not self._has_variable_count(batches.element_spec):
            with_ratio(copies, 1, self.pieces)
        pieces = map_elements(copies, self._piece)
        if count == tf.data.UNKNOWN_CARDINALITY or self.omits_empty or self.turns is not None:
            return pieces
        return pieces.apply(
            tf.data.experimental.assert_cardinality(max(count * self.pieces, count))
        )

    def _has_variable_count(self, batch: Any) -> bool:
        return self.omits_empty and rows.static_size(batch) is None

    def _copies(self, batches: int, index: tf.Tensor, batch: Any) -> tf.data.Dataset:
        """Pairs a batch with each of its pieces' numbers. The tensors are not duplicated."""
        batch, count = self.check(index, batch), tf.constant(self.pieces, tf.int64)
        if self._has_variable_count(batch):
            count = self._count(index, rows.batch_size(batch))
        elif not self.with_sizes and any(map(rows.has_batch_axis, tf.nest.flatten(batch))):
            count = reporting(count, rows.batch_size(batch) < count, self.on_padding)
        steps, of_pass = count, self.short_batch and self.short_batch.steps
        if self.with_sizes and of_pass:
            # Empty pieces keep a part that lacks one example from starting its next pass early.
            remaining = tf.maximum(of_pass - index * self.pieces, count)
            steps = tf.where(tf.equal(index, batches - 1), remaining, count)
        numbers = tf.stack([self.first_piece, self.first_piece + steps])
        if self.turns is not None:
            for place, own in enumerate(self.turns.tail.values(), self.turns.cycles):
                of_tail = tf.constant([own.start, own.stop], tf.int64)
                numbers = tf.where(tf.equal(index, place), of_tail, numbers)
        copies = tf.data.Dataset.from_tensors((count, batch)).repeat()
        return tf.data.Dataset.zip((tf.data.Dataset.range(numbers[0], numbers[1]), copies))

    def _count(self, index: tf.Tensor, size: tf.Tensor) -> tf.Tensor:
        count, short = tf.minimum(size, self.pieces), self.short_batch
        if short is None:
            return count
        needed = (size - 1) * self.pieces // short.full_size + 1
        if short.steps is not None:
            needed = tf.maximum(needed, (short.steps - 1) % self.pieces + 1)
        return tf.where(index >= short.first_index, tf.minimum(count, needed), count)

    def _piece(self, copy: tuple) -> Any:
        number, (count, batch) = copy
        # A constant keeps the static size of the pieces.
        count = count if self._has_variable_count(batch) else self.pieces
        is_extra, number = number >= self.first_piece + count, number % count
        piece = rows.piece(batch, number, count)
        if not self.with_sizes:
            return piece
        size = rows.batch_size(batch)
        start, stop = bounds(number, count, size)
        examples = tf.where(is_extra, 0.0, tf.cast(stop - start, tf.float32))
        return rows.Part(piece, examples, number, rows.extent_of(size))
