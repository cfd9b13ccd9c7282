"""Builds the dataset of one worker's rows of each global batch; see `rules.py`."""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.data.batches import fingerprints, rows, tally
from tf_syncdist.data.batches.assignment import Assignment, bounds
from tf_syncdist.data.batches.elements import (
    after,
    fits_window,
    map_elements,
    no_autograph,
)
from tf_syncdist.data.batches.fingerprints import SAMPLED_ROWS, Probe, Sampler
from tf_syncdist.data.batches.ratios import with_ratio
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.data.division import element_sizes
from tf_syncdist.data.division.deferral import (
    Deferred,
    DeferredMap,
    Deferrer,
    fit_buffer,
    map_own,
    stage_of,
    unwrap,
    wrap,
)
from tf_syncdist.data.division.rules import BY_POSITION, Rules
from tf_syncdist.data.division.skip_control import SkipControl
from tf_syncdist.data.division.streams import CallSite, RandomStreams
from tf_syncdist.tf_internals import input_adapter
from tf_syncdist.tf_internals.datasets import nodes, private_caches

# Returns a `Part`, given `Part.raw`, the batch's number and a portion as for `rows.portion_of`.
Recipe = Callable[[tf.Tensor, tf.Tensor, tf.Tensor], Part]

# A raw example of this size, such as a file name, may stay in a cache or a shuffle buffer.
_SMALL_EXAMPLE_BYTES = 1024


@dataclasses.dataclass(frozen=True)
class DivisionRequest:
    """What a worker needs of a pipeline.

    Attributes:
        assignment: Which piece of each batch is this worker's.
        streams: Provides this worker's random numbers.
        repeats: Whether to continue with the next pass, without end.
        with_shares: Whether elements are `Part`s rather than plain batches.
        probe: Fingerprints batches, so that workers with different data are found.
        skip_control: Tells the pipeline which batches need not be prepared.
        keeps_cache: Returns whether to read the script's `cache` instead of a private one.
        with_raw: Whether each `Part` should have `raw`.
    """

    assignment: Assignment
    streams: RandomStreams
    repeats: bool = False
    with_shares: bool = False
    probe: Probe | None = None
    skip_control: SkipControl | None = None
    keeps_cache: Callable[[tf.data.Dataset], bool] = lambda cache: True
    with_raw: bool = False


@dataclasses.dataclass(frozen=True)
class Divided:
    """One worker's share of a pipeline.

    Attributes:
        dataset: Its pieces.
        can_skip: Whether the pipeline obeys the request's `skip_control`.
        recipe: Prepares any other part of a batch, if the elements have `Part.raw`.
        raw_bytes: An upper bound on the size of one raw example, if there is one.
    """

    dataset: tf.data.Dataset
    can_skip: bool = False
    recipe: Recipe | None = None
    raw_bytes: int | None = None

    def then(self, transform: Callable[[tf.data.Dataset], tf.data.Dataset]) -> Divided:
        return dataclasses.replace(self, dataset=transform(self.dataset))

    def without_raw(self) -> Divided:
        if self.recipe is None:
            return self
        return Divided(map_elements(self.dataset, lambda part: part._replace(raw=None)))


def divide(rules: Rules, request: DivisionRequest) -> Divided:
    """Shards the input pipeline so that it yields this worker's part of each global batch."""
    has_gain = request.assignment.num_workers > 1 or request.skip_control is not None
    found = None
    if has_gain and rules.is_rewritable:
        found = rules.apply(
            lambda applied: _Divider(applied, request).divide(),
            lambda divided: divided and divided.dataset,
        )
    if found is not None:
        return found
    return _Divider(rules, request).slice(rules.dataset, request.repeats)


class _Divider:
    """Makes one attempt to divide a pipeline, from its last node towards `batch`."""

    def __init__(self, rules: Rules, request: DivisionRequest) -> None:
        self._rules = rules
        self._request = request
        self._assignment = request.assignment
        self._skip_control = request.skip_control
        self._can_skip = False

    def divide(self) -> Divided | None:
        """Shards the pipeline ahead of its preprocessing; returns `None` if that is impossible."""
        found = self._divide(self._rules.dataset, self._request.repeats)
        return None if found is None else dataclasses.replace(found, can_skip=self._can_skip)

    def _divide(self, dataset: tf.data.Dataset, repeats: bool) -> Divided | None:
        name, sources = nodes.kind(dataset), nodes.inputs(dataset)
        if name in nodes.BATCHES:
            return self._select_rows(nodes.Batching(dataset), repeats)
        if name in ("Prefetch", "Options"):
            found = self._divide(sources[0], repeats)
            return found and found.then(lambda parts: nodes.copy(dataset, [parts]))
        if name == "Repeat" and dataset.cardinality() == tf.data.INFINITE_CARDINALITY:
            found = self._divide(sources[0], repeats=True)
            return found and found.then(lambda parts: self._with_length(parts, dataset))
        if name in nodes.MAPS and self._may_defer(dataset):
            below = self._divide(sources[0], repeats) or self.slice(sources[0], repeats)
            return self._map(dataset, below)
        can_pass = name in (*BY_POSITION, "Zip", "Concatenate") or self._may_cache_rows(dataset)
        if not (can_pass and self._assignment.is_fixed):
            return None
        # These renumber the batches, so a batch's number no longer says which step it is for.
        self._skip_control = None
        branches = [self._divide(source, repeats=False) for source in sources]
        if not any(branches):
            return None
        pairs = zip(sources, branches, strict=True)
        divided = self._pass(dataset, [found or self.slice(s, False) for s, found in pairs])
        return divided.then(tf.data.Dataset.repeat) if repeats else divided

    def _pass(self, node: tf.data.Dataset, inputs: list[Divided]) -> Divided:
        """Applies a transformation that selects batches by their positions."""
        name, first = nodes.kind(node), inputs[0]
        if name == "Zip":
            return self._zip(node, inputs)
        if name == "Concatenate":
            before, after = (each.without_raw().dataset for each in inputs)
            return Divided(before.concatenate(after))
        if name in ("Cache", "Shuffle") and not self._may_buffer_raw(first, node):
            first = first.without_raw()
        if name != "Cache":
            return first.then(lambda parts: nodes.copy(node, [parts]))
        own_rows = f"{self._assignment} {self._request.with_shares} {first.recipe is None}"
        return first.then(lambda parts: private_caches.copy_cache(node, parts, own_rows))

    def _may_buffer_raw(self, divided: Divided, buffer: tf.data.Dataset) -> bool:
        """Returns whether the raw examples at most double the memory of this worker's rows."""
        prepared = element_sizes.min_bytes(rows.with_static_size(buffer.element_spec, 1))
        limit = max(prepared // self._assignment.parts, _SMALL_EXAMPLE_BYTES)
        return divided.raw_bytes is not None and divided.raw_bytes <= limit

    def _may_cache_rows(self, node: tf.data.Dataset) -> bool:
        if nodes.kind(node) != "Cache" or self._assignment.parts == 1:
            return False
        return not self._request.keeps_cache(node) and self._rules.may_cache_rows(node)

    def _may_defer(self, node: tf.data.Dataset) -> bool:
        if self._assignment.parts == 1:
            return self._assignment.num_workers > 1 and self._rules.may_defer(node)
        return not self._assignment.skips_batches and self._rules.may_defer_rows(node)

    def _map(self, node: tf.data.Dataset, below: Divided) -> Divided:
        """Applies a `map` that follows `batch` to this worker's examples only."""
        stage = stage_of(node, self._request.streams)

        def apply(part: Any, site: CallSite = CallSite.OWN_ROWS) -> Any:
            if not self._request.with_shares:
                return stage.apply(part, site)
            return part._replace(batch=stage.apply(part.batch, site))

        def recipe(*args: tf.Tensor) -> Any:
            assert below.recipe is not None
            return apply(below.recipe(*args), CallSite.IN_STEP)

        parts = map_own(below.dataset, apply, stage.parallel_calls, [stage.function])
        return dataclasses.replace(below, dataset=parts, recipe=below.recipe and recipe)

    def _zip(self, node: tf.data.Dataset, branches: list[Divided]) -> Divided:
        recipes = [branch.recipe for branch in branches if branch.recipe is not None]
        has_raw = len(recipes) == len(branches)
        raw_spec = (tf.TensorSpec([], tf.variant),) * len(branches)

        def join(parts: Sequence[Any]) -> Any:
            structure = nodes.zipped_structure(node)
            if not self._request.with_shares:
                return tf.nest.pack_sequence_as(structure, list(parts))
            batch = tf.nest.pack_sequence_as(structure, [part.batch for part in parts])
            # A branch without rows, such as the index of `enumerate`, has no share.
            with_rows = [
                p for p in parts if any(map(rows.has_batch_axis, tf.nest.flatten(p.batch)))
            ]
            raws = tuple(part.raw for part in parts if part.raw is not None)
            raw = wrap(raw_spec, raws) if len(raws) == len(parts) else None
            return with_rows[0]._replace(batch=batch, raw=raw)

        def recipe(raw: tf.Tensor, *args: tf.Tensor) -> Any:
            pairs = zip(recipes, unwrap(raw_spec, raw), strict=True)
            return join([of_branch(own, *args) for of_branch, own in pairs])

        zipped = map_elements(tf.data.Dataset.zip(tuple(b.dataset for b in branches)), join)
        raw_bytes = element_sizes.total([branch.raw_bytes for branch in branches])
        return Divided(zipped, recipe=recipe if has_raw else None, raw_bytes=raw_bytes)

    def _with_length(self, parts: tf.data.Dataset, whole: tf.data.Dataset) -> tf.data.Dataset:
        """Restores the cardinality that `flat_map` hides."""
        length = int(whole.cardinality())
        is_changed = self._assignment.skips_batches and length >= 0
        if is_changed or length == tf.data.UNKNOWN_CARDINALITY:
            return parts
        return parts.apply(tf.data.experimental.assert_cardinality(length))

    def slice(self, dataset: tf.data.Dataset, repeats: bool) -> Divided:
        """Returns a dataset that slices this worker's part out of fully preprocessed batches."""
        assignment, probe = self._assignment, self._request.probe
        with_shares, spec = self._request.with_shares, dataset.element_spec
        branches = input_adapter.zipped(dataset)
        is_random = self._rules.unshared_leaves(dataset)

        def check(number: tf.Tensor, batch: Any) -> tuple:
            if assignment.parts > 1:
                rows.assert_equal_rows(batch, branches)
            if probe is not None:
                sampler = functools.partial(fingerprints.shared_tensors, batch, is_random)
                hasher = functools.partial(tally.hashes_of_batch, batch)
                batch = after(batch, probe(number, sampler, hasher=hasher))
            return number, batch

        def own(number: tf.Tensor, batch: Any) -> Any:
            has_rows = any(map(rows.has_batch_axis, tf.nest.flatten(batch)))
            if assignment.parts == 1 or not has_rows:
                extent = rows.extent_of(rows.batch_size(batch) if has_rows else 0)
                return Part(batch, 1.0, number, extent) if with_shares else batch
            index = assignment.part_of(number)
            if with_shares:
                return rows.part(batch, index, assignment.parts, number, assignment.shares)
            return rows.piece(batch, index, assignment.parts)

        def with_raw(pair: tuple) -> Any:
            number, batch = check(*pair)
            return own(number, batch)._replace(raw=wrap(spec, batch))

        def recipe(raw: tf.Tensor, number: tf.Tensor, portion: tf.Tensor) -> Part:
            return rows.portion_of(unwrap(spec, raw), portion, number)

        numbered = (dataset.repeat() if repeats else dataset).enumerate()
        if self._request.with_raw:
            raw_bytes = element_sizes.max_bytes(rows.with_static_size(spec, 1))
            return Divided(map_elements(numbered, with_raw), recipe=recipe, raw_bytes=raw_bytes)
        if not assignment.skips_batches:
            return Divided(map_elements(numbered, lambda pair: own(*check(*pair))))
        is_mine = no_autograph(lambda number, _: assignment.part_of(number) < assignment.parts)
        mine = numbered.map(no_autograph(check)).filter(is_mine)
        return Divided(self._with_ratio(mine, per_piece=1).map(no_autograph(own)))

    def _with_ratio(self, node: tf.data.Dataset, per_piece: int) -> tf.data.Dataset:
        """Declares that a node turns global batches into `per_piece` elements for each step."""
        assignment = self._assignment
        if assignment.turns is not None:
            return node
        common = math.gcd(assignment.num_workers, assignment.parts)
        batches, steps = assignment.num_workers // common, assignment.parts // common
        return with_ratio(node, batches, steps * per_piece)

    def _select_rows(self, batching: nodes.Batching, repeats: bool) -> Divided | None:
        """Selects this worker's raw examples of each batch, prepares them, and batches them."""
        deferred = self._defer_examples(batching)
        if deferred is None:
            return None
        self._can_skip = self._skip_control is not None
        assignment = self._assignment
        sizes = assignment.sizes([batching.size])
        # Through rounding, a piece of a smaller batch can be larger than that of a full one.
        smallest = max(1, batching.size - max(assignment.parts, sum(assignment.shares)))
        last_sizes = range(smallest, smallest if batching.drops_remainder else batching.size)
        # Every full batch yields this many rows, so that `batch` finds the same boundaries.
        group_size = max(1, *sizes, *assignment.sizes(last_sizes))
        # A smaller last batch is padded if another pass follows it.
        pads = repeats and not batching.drops_remainder

        windows = deferred.source.window(batching.size, drop_remainder=batching.drops_remainder)
        select = functools.partial(self._select, deferred, batching.size, group_size, pads)
        numbered = (windows.repeat() if repeats else windows).enumerate()
        pairs = self._with_ratio(numbered.flat_map(no_autograph(select)), group_size)
        for stage in deferred.stages:
            apply = functools.partial(_on_example, stage, CallSite.OWN_ROWS)
            pairs = map_own(pairs, apply, stage.parallel_calls, [stage.function])
        if deferred.prefetch is not None:
            pairs = pairs.prefetch(deferred.prefetch)

        def to_part(pair: tuple) -> Any:
            (positions, *raws), batch = pair
            count, total, number = tf.unstack(positions[0])
            if pads or sizes != {group_size}:
                batch = rows.between(batch, 0, tf.maximum(count, 1))
            if not self._request.with_shares:
                return batch
            raw = raws[0][0] if raws else None
            return Part(batch, rows.share_of(count, total), number, rows.extent_of(total), raw)

        parts = map_elements(batching.apply(pairs, group_size), to_part)
        parts = parts if repeats else self._with_length(parts, batching.dataset)
        if not self._request.with_raw:
            return Divided(parts)
        recipe = functools.partial(_prepare_window, deferred, batching)
        return Divided(parts, recipe=recipe, raw_bytes=deferred.max_bytes)

    def _defer_examples(self, batching: nodes.Batching) -> Deferred | None:
        if batching.pads_to_longest:
            return None
        deferred = Deferrer(self._rules, self._request.streams).defer(batching.source)
        # `window` buffers the raw examples of one batch.
        fitted = fit_buffer(deferred, batching.size) if deferred.stages else None
        if fitted is None or not fits_window(fitted.source.element_spec):
            return None
        return fitted

    def _select(
        self,
        deferred: Deferred,
        batch_size: int,
        group_size: int,
        pads: bool,
        number: tf.Tensor,
        window: Any,
    ) -> tf.data.Dataset:
        """Returns this worker's raw examples of one batch.

        Each is paired with the size of the piece, the size of the batch and the batch's number,
        and on request with all raw examples.
        """
        assignment, probe = self._assignment, self._request.probe
        examples = tf.data.Dataset.zip(window)
        total = tf.nest.flatten(window)[0].cardinality()
        if probe is not None:
            total = after(total, probe(number, *samplers(examples, deferred)))
        index = assignment.part_of(number)
        start, stop = bounds(index, assignment.parts, total, assignment.shares)
        # A worker without rows takes one that does not count.
        count = tf.maximum(stop - start, 1)
        taken = tf.where((total < batch_size) & (not pads), count, group_size)
        if assignment.skips_batches:
            taken = tf.where(index < assignment.parts, taken, 0)
        if self._skip_control is not None:
            taken = tf.where(self._skip_control.emit_is_needed(number), taken, 0)
        raw = [wrap(_spec_of_window(deferred), examples)] if self._request.with_raw else []
        position = tf.stack([stop - start, total, number])
        positions = tf.data.Dataset.from_tensors((position, *raw)).repeat()
        own = examples.skip(start).take(count).repeat() if pads else examples.skip(start)
        return tf.data.Dataset.zip((positions, own.take(taken)))


def _on_example(stage: DeferredMap, site: CallSite, pair: tuple) -> tuple:
    return pair[0], stage.apply(pair[1], site)


def _spec_of_window(deferred: Deferred) -> tf.data.DatasetSpec:
    return tf.data.DatasetSpec(deferred.source.element_spec)


def _prepare_window(
    deferred: Deferred,
    batching: nodes.Batching,
    raw: tf.Tensor,
    number: tf.Tensor,
    portion: tf.Tensor,
) -> Part:
    """The `Recipe` for a batch that is never assembled."""
    examples = unwrap(_spec_of_window(deferred), raw)
    total = examples.cardinality()
    start, stop = rows.edges(portion, total)
    count = tf.maximum(stop - start, 1)
    pairs = examples.skip(start).take(count).enumerate()
    for stage in deferred.stages:
        apply = functools.partial(_on_example, stage, CallSite.IN_STEP)
        pairs = map_elements(pairs, apply, stage.parallel_calls)
    _, batch = batching.apply(pairs, count).get_single_element()
    return Part(batch, rows.share_of(stop - start, total), number, rows.extent_of(total))


def samplers(
    examples: tf.data.Dataset, deferred: Deferred
) -> tuple[Sampler, Sampler | None, tally.Hasher]:
    """Returns the arguments of a `Probe` for a batch that is never assembled."""
    prefix = deferred.deterministic_prefix()

    def sampled(prepare: Deferred | None) -> list[tf.Tensor]:
        def sample(raw: Any) -> tuple:
            if prepare is None:
                tensors = fingerprints.shared_tensors(raw, deferred.is_random)
            else:
                tensors = fingerprints.shared_tensors(prepare.prepare(raw, CallSite.OWN_ROWS))
            # A dataset needs at least one component.
            return (tf.constant(0), *map(fingerprints.sample, tensors))

        samples = map_elements(examples.take(SAMPLED_ROWS), sample)
        return list(samples.batch(SAMPLED_ROWS).get_single_element()[1:])

    prepared = functools.partial(sampled, prefix) if prefix.functions else None
    hasher = functools.partial(tally.hashes_of_window, examples)
    return functools.partial(sampled, None), prepared, hasher
