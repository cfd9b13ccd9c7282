"""Rewrites a pipeline so that it starts at a later element, and reads little before that element.

A `skip` starts at the end of the pipeline, and moves towards the source:

* It passes nodes that keep the order and have a fixed ratio, such as `map`, `batch` and `zip`.
* A `repeat` leaves out whole passes, and advances the generators of their shuffles.
* A `shuffle` of endless input gets placeholders for the elements that have left its buffer.
* At any other node it stops. The elements are then read and dropped.
"""

import dataclasses

import tensorflow as tf

from tf_syncdist.data.batches.first_pass import first_pass_of
from tf_syncdist.data.batches.ratios import Ratio, ratio_of, with_ratio
from tf_syncdist.data.batches.skip_budget import SkipBudget
from tf_syncdist.data.seeking import meters, pipeline_facts
from tf_syncdist.data.seeking.pass_lengths import PassLengths
from tf_syncdist.data.seeking.pipeline_facts import PipelineFacts
from tf_syncdist.tf_internals.datasets import lifetime, nodes

_IN_MEMORY = ("Range", "Tensor", "TensorSlice")


@dataclasses.dataclass(frozen=True)
class FastForward:
    """One rewrite. It advances the generators of the pipeline's shuffles.

    Attributes:
        facts: What may be left out.
        lengths: The lengths of repeated datasets.
        budget: Watches the reading that remains.
        array_batches: The number of batches in a pass, if Keras has built the pipeline from arrays.
        is_exact: If false, passes are also left out where that may change the order of later ones.
    """

    facts: PipelineFacts
    lengths: PassLengths
    budget: SkipBudget
    array_batches: int | None = None
    is_exact: bool = True

    def skip(self, dataset: tf.data.Dataset, count: int) -> tf.data.Dataset:
        """Returns the equivalent of `dataset.skip(count)`, for a single iterator."""
        if not count:
            return dataset
        can_rewrite = nodes.can_copy(dataset) and self.facts.is_independent(dataset)
        moved = self._skip_in_inputs(dataset, count) if can_rewrite else None
        if moved is not None:
            return moved
        # The counter of an `enumerate` is such a source too.
        is_counter = not (nodes.inputs(dataset) or self.facts.is_of_script(dataset))
        if is_counter or nodes.kind(dataset) in _IN_MEMORY:
            return dataset.skip(count)
        return meters.skipping(dataset, count, self.budget)

    def _skip_in_inputs(self, node: tf.data.Dataset, count: int) -> tf.data.Dataset | None:
        kind, sources = nodes.kind(node), nodes.inputs(node)
        if (ratio := ratio_of(node)) is not None:
            return self._by_ratio(node, ratio, count)
        if kind == "AssertCardinality":
            return self.skip(sources[0], count)
        if kind == "Skip" and nodes.argument(node, "count") >= 0:
            return self.skip(sources[0], count + nodes.argument(node, "count"))
        if kind == "Take":
            limit = nodes.argument(node, "count")
            return self.skip(sources[0], count).take(max(limit - count, 0) if limit >= 0 else -1)
        if kind == "Repeat":
            return self._in_repeat(node, count)
        if kind == "Concatenate" and (first := first_pass_of(node)) is not None:
            return self._after_first_pass(first, sources[1], count)
        if kind == "Shuffle" and node.cardinality() == tf.data.INFINITE_CARDINALITY:
            return self._in_endless_shuffle(node, count)
        return None

    def _by_ratio(self, node: tf.data.Dataset, ratio: Ratio, count: int) -> tf.data.Dataset | None:
        sources, (inputs, outputs) = nodes.inputs(node), ratio.inputs_before(count)
        if len(sources) > 1 and not self.facts.keeps_seeds_paired(sources):
            return None
        moved = nodes.copy(node, [self.skip(source, inputs) for source in sources])
        return moved.skip(count - outputs) if count > outputs else moved

    def _in_repeat(self, node: tf.data.Dataset, count: int) -> tf.data.Dataset | None:
        (repeated,), times = nodes.inputs(node), nodes.argument(node, "count")
        if times and repeated.cardinality() == tf.data.INFINITE_CARDINALITY:
            return self.skip(repeated, count)
        endless = _endless_arrays(repeated, self.array_batches) if self.array_batches else None
        if endless is not None:
            return self.skip(endless, count)
        length, draws = self.lengths.of(repeated), pipeline_facts.draws_per_pass(repeated)
        is_proven = draws is not None and self.facts.has_independent_passes(repeated)
        if not length or (self.is_exact and not is_proven):
            return None
        passes, rest = divmod(count, length)
        if 0 <= times <= passes:
            return repeated.take(0)
        for generator, per_pass in draws or ():
            generator.advance(passes * per_pass)
        later = nodes.copy(node, [repeated], count=max(times - passes - bool(rest), -1))
        return self.skip(repeated, rest).concatenate(later) if rest else later

    def _after_first_pass(
        self, first: tf.data.Dataset, later: tf.data.Dataset, count: int
    ) -> tf.data.Dataset | None:
        length, draws = self.lengths.of(first), pipeline_facts.draws_per_pass(first)
        if not 0 < length <= count or draws is None:
            return None
        for generator, per_pass in draws:
            generator.advance(per_pass)
        return self.skip(later, count - length)

    def _in_endless_shuffle(self, node: tf.data.Dataset, count: int) -> tf.data.Dataset | None:
        """A shuffle's choices do not depend on the elements, so a run with indices reveals them."""
        (source,), size = nodes.inputs(node), nodes.argument(node, "buffer_size")
        generator = nodes.generator_of(node)
        twin = generator.twin() if generator and nodes.reshuffles(node) else None
        if twin is None or not 0 < size < count:
            return None
        indices = nodes.copy(node, [tf.data.Dataset.range(count + size)], generator=twin)
        buffered = meters.skipping(indices, count, self.budget).batch(size)
        oldest = int(tf.reduce_min(next(lifetime.iterate(buffered), 0)))
        elements = meters.placeholders(source.element_spec).take(oldest)
        shuffled = nodes.copy(node, [elements.concatenate(self.skip(source, oldest))])
        return meters.skipping(shuffled, count, self.budget)


def _endless_arrays(one_pass: tf.data.Dataset, batches: int) -> tf.data.Dataset | None:
    """Repeats Keras' pipeline for arrays at its source; returns `None` for other pipelines.

    It maps `range(1)` to a permutation, which a `flat_map` cuts into the indices of the batches.
    A skipped pass then costs only its permutation, whose random numbers cannot be left out.
    """
    pipeline = list(nodes.walk(one_pass))
    if list(map(nodes.kind, pipeline[:4])) != ["Range", "Map", "Prefetch", "FlatMap"]:
        return None
    source, permute, prefetch, cut = pipeline[:4]
    permutations = nodes.copy(prefetch, [nodes.copy(permute, [source.repeat()])])
    indices = with_ratio(nodes.copy(cut, [permutations]), 1, batches)
    return nodes.replace(one_pass, {id(cut): indices})
