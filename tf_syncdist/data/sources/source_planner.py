"""Finds the earliest points at which a tf.data pipeline can be cut into the workers' parts.

The search starts at the last node. It passes a node if applying that node to each part yields the
same examples as applying it to the whole:

1. `map` always qualifies, unless it takes its examples from somewhere else than its argument.
2. `filter`, `ignore_errors`, `shuffle`, `repeat`, `cache`, `concatenate`, `interleave` and the
   last batching qualify, unless a later node depends on positions.
3. `take`, `skip`, `shard`, `zip` and an inner `batch` depend on positions. The first three move
   ahead of the cut, with any `shuffle` or `repeat` before them, so a split keeps its examples.
4. The search stops at every other node.

The parts may need more steps than the whole. Unequal parts and buckets add some, and up to N - 1
are added by `drop_remainder`, a `shuffle` of batches, or a division by batches.
"""

import dataclasses
from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.data.order.randomness import Randomness, depends_on_batch, is_seeded_map
from tf_syncdist.data.order.shuffles import has_lasting_order
from tf_syncdist.data.sources import record_files
from tf_syncdist.data.sources.source_plan import (
    Cut,
    Moved,
    OwnNode,
    SourcePlan,
    calls_python,
    common_nodes,
    draws_order,
    own_nodes,
)
from tf_syncdist.tf_internals.datasets import nodes

_KEEPS_SHUFFLE = (
    *nodes.ONE_TO_ONE,
    *nodes.BATCHES,
    *nodes.CACHES,
    *("Filter", "IgnoreErrors", "Repeat", "Skip", "Take", "Zip"),
)
# With fewer elements per worker before a `flat_map`, the parts would be too unequal.
_MIN_EXPANDED_ELEMENTS = 8
# By how much a worker's record files may exceed the mean. Unequal parts add steps to a finite pass.
# With `repeat`, the examples of smaller parts are used more often, so that limit is lower.
# About ten equal files per worker meet the first limit, and twenty the second.
_FILE_TOLERANCE, _REPEATED_FILE_TOLERANCE = 0.15, 0.05


@dataclasses.dataclass(frozen=True)
class SourceLimits:
    """What the job allows.

    Attributes:
        num_workers: The number of parts.
        reads_to_end: Whether a pass lasts until all workers have read their parts.
        drops_examples: Whether a straggler's examples may be dropped, so that parts must change.
        is_filled: Returns whether the script has filled a cache, on which all workers agree.
            `None` if they have no such agreement.
        divides_files: Whether workers may get record files of their own.
    """

    num_workers: int
    reads_to_end: bool = True
    drops_examples: bool = False
    is_filled: Callable[[tf.data.Dataset], bool] | None = None
    divides_files: bool = True


@dataclasses.dataclass(frozen=True)
class _Later:
    """What the nodes after a node require of its division.

    Attributes:
        moved: See `Cut`.
        block: See `Cut`.
        is_batched: Whether the elements are the final batches, whose examples may be regrouped.
        sees_batches: Whether a function may depend on the size or the order of such a batch.
        needs_positions: Whether the workers must get the elements at particular positions.
        is_zipped: Whether another branch must get the same positions.
        zips_unshuffled: Whether one of those branches may alternate between kinds of examples.
        is_filtered: Whether a `filter` follows.
        ignores_errors: Whether `ignore_errors` follows.
        is_repeated: Whether an endless `repeat` follows.
        keeps_parts: Whether a worker should get the same elements in every pass.
    """

    moved: tuple[Moved, ...] = ()
    block: int = 1
    is_batched: bool = True
    sees_batches: bool = False
    needs_positions: bool = False
    is_zipped: bool = False
    zips_unshuffled: bool = False
    is_filtered: bool = False
    ignores_errors: bool = False
    is_repeated: bool = False
    keeps_parts: bool = False

    @property
    def only_moves_ranges(self) -> bool:
        return all(nodes.kind(each.node) in ("Skip", "Take") for each in self.moved)


def plan_source(dataset: tf.data.Dataset, limits: SourceLimits) -> SourcePlan | None:
    """Returns where to cut a dataset of global batches; `None` if that would divide no work."""
    if _count_paths(dataset) > nodes.MAX_NODES or 0 <= dataset.cardinality() < limits.num_workers:
        return None
    plan = earliest_cuts(dataset, limits)
    has_gain = any(nodes.functions(n) or nodes.kind(n) in nodes.CACHES for n in own_nodes(plan))
    return plan if has_gain else None


def earliest_cuts(dataset: tf.data.Dataset, limits: SourceLimits) -> SourcePlan:
    """Returns the plan that divides the most work, even if that is none."""
    barriers: list[Callable[[tf.data.Dataset], bool]] = []
    while True:
        plan = _SourcePlanner(dataset, limits, barriers).plan(dataset, _Later())
        own, common = own_nodes(plan), common_nodes(plan)
        # All Python code shares the global random generators, and two seeded functions may have to
        # draw the same numbers. So each of these groups must stay on one side of the cut.
        groups = (calls_python, is_seeded_map)
        split = [group for group in groups if any(map(group, own)) and any(map(group, common))]
        if not split:
            return plan
        barriers += split


def _count_paths(dataset: tf.data.Dataset) -> int:
    """Returns the number of nodes, counting a shared one once for each of its readers."""
    counts: dict[int, int] = {}
    for node in nodes.walk(dataset):
        counts[id(node)] = 1 + sum(counts[id(source)] for source in nodes.inputs(node))
    return counts[id(dataset)]


class _SourcePlanner:
    """One search, which also stops at the nodes for which one of `barriers` is true."""

    def __init__(
        self,
        dataset: tf.data.Dataset,
        limits: SourceLimits,
        barriers: list[Callable[[tf.data.Dataset], bool]],
    ) -> None:
        self._limits, self._barriers = limits, barriers
        self._randomness = Randomness(dataset, slices_batches=False)

    def plan(self, node: tf.data.Dataset, later: _Later) -> SourcePlan:
        found = self._pass(node, later) if self._can_run_on_part(node, later) else None
        return found or self._cut(node, later)

    def _cut(self, node: tf.data.Dataset, later: _Later) -> Cut:
        may_alternate = later.zips_unshuffled if later.is_zipped else _may_alternate(node, later)
        is_scattered = later.is_filtered or may_alternate
        cut = Cut(node, later.moved, later.block, is_scattered, later.ignores_errors)
        can_rotate = not (cut.varies or later.keeps_parts or later.is_zipped)
        return dataclasses.replace(cut, rotates=self._limits.drops_examples and can_rotate)

    def _can_run_on_part(self, node: tf.data.Dataset, later: _Later) -> bool:
        if not nodes.can_copy(node) or any(is_barrier(node) for is_barrier in self._barriers):
            return False
        is_filtered = later.is_filtered or nodes.kind(node) == "Filter"
        for function in nodes.functions(node):
            ignores_argument = not any(tensor.consumers() for tensor in function.arguments)
            if function.reads_iterator or (function.python_calls and ignores_argument):
                return False
            # A `filter` by a seeded sequence of numbers may be one half of a split.
            if function.is_seeded and is_filtered and self._randomness.is_order_relevant(node):
                return False
        return True

    def _pass(self, node: tf.data.Dataset, later: _Later) -> SourcePlan | None:
        """Returns a plan with a cut before `node`, or `None` for a cut right after it."""
        kind = nodes.kind(node)
        if kind in nodes.UNCHANGED:
            return self._own_if_useful(node, later)
        if kind in nodes.MAPS:
            sees_batches = later.sees_batches or (later.is_batched and depends_on_batch(node))
            return self._own(node, dataclasses.replace(later, sees_batches=sees_batches))
        if kind in nodes.BATCHES:
            return self._pass_batch(node, later)
        if kind in nodes.CACHES:
            return self._pass_cache(node, later)
        if kind == "Zip":
            return self._pass_zip(node, later)
        reorders = kind in ("Repeat", "Shuffle")
        if kind in ("Shard", "Skip", "Take") or (reorders and later.needs_positions):
            moved = (Moved(node), *later.moved)
            later = dataclasses.replace(later, moved=moved, needs_positions=True)
            return self.plan(nodes.inputs(node)[0], later)
        return None if later.needs_positions else self._pass_in_any_order(node, later)

    def _pass_in_any_order(self, node: tf.data.Dataset, later: _Later) -> SourcePlan | None:
        kind, sources = nodes.kind(node), nodes.inputs(node)
        if kind == "Shuffle":
            # After a common shuffle, a worker gets other examples in each pass.
            return (self._own if later.keeps_parts else self._own_if_useful)(node, later)
        if kind == "Repeat":
            if 0 <= sources[0].cardinality() < self._limits.num_workers * later.block:
                return None
            is_repeated = later.is_repeated or nodes.argument(node, "count") < 0
            return self._own_if_useful(node, dataclasses.replace(later, is_repeated=is_repeated))
        if kind == "Concatenate":
            return self._own_if_useful(node, later)
        if kind == "DirectedInterleave":
            return self._pass_sampling(node, later)
        # The remaining nodes change the length. A resume can skip only passes of one length.
        later = dataclasses.replace(later, keeps_parts=later.keeps_parts or later.is_repeated)
        if kind == "IgnoreErrors":
            return self._own(node, dataclasses.replace(later, ignores_errors=True))
        if kind == "Filter":
            return self._own(node, dataclasses.replace(later, is_filtered=True))
        of_examples = dataclasses.replace(later, is_batched=False, block=1)
        if kind == "GroupByWindow" and later.is_batched:
            return self._own(node, of_examples)
        return self._pass_expansion(node, of_examples) if kind in nodes.EXPANDING else None

    def _own(self, node: tf.data.Dataset, later: _Later) -> OwnNode:
        return OwnNode(node, tuple(self.plan(source, later) for source in nodes.inputs(node)))

    def _own_if_useful(self, node: tf.data.Dataset, later: _Later) -> OwnNode | None:
        """Passes a node that costs nothing itself, if that leads past an earlier node."""
        own = self._own(node, later)
        can_cut_later = all(isinstance(each, Cut) and each.files is None for each in own.inputs)
        return None if can_cut_later else own

    def _pass_batch(self, node: tf.data.Dataset, later: _Later) -> OwnNode | None:
        # A failed element discards its whole batch, so the batches must be those of one process.
        if later.ignores_errors or not later.only_moves_ranges:
            return None
        size = nodes.argument(node, "batch_size")
        regroups = later.is_batched and _may_regroup(nodes.Batching(node), later)
        of_examples = dataclasses.replace(
            later,
            moved=tuple(Moved(each.node, each.factor * size) for each in later.moved),
            block=1 if regroups else later.block * size,
            is_batched=False,
            # An inner batch may be one example, such as a sequence of characters.
            needs_positions=later.needs_positions or not later.is_batched,
        )
        return self._own(node, of_examples)

    def _pass_cache(self, node: tf.data.Dataset, later: _Later) -> OwnNode | None:
        is_filled = self._limits.is_filled
        if is_filled is not None and is_filled(node):
            return None
        moved = [each.node for each in later.moved]
        if any(nodes.kind(each) == "Repeat" for each in moved):
            return None
        # The order in the script's cache would define the split, also for its other half.
        if later.needs_positions and any(map(draws_order, [*nodes.walk(node), *moved])):
            return None
        own = self._own(node, dataclasses.replace(later, keeps_parts=True))
        # A restarted worker must fill its cache with the same part as before.
        common = common_nodes(own)
        if any(map(self._computes_random_order, common)):
            return None
        remembers_shuffles = nodes.kind(node) == "Cache" and is_filled is not None
        return own if remembers_shuffles or all(map(has_lasting_order, common)) else None

    def _computes_random_order(self, node: tf.data.Dataset) -> bool:
        may_draw = any(each.is_random or each.python_calls for each in nodes.functions(node))
        return may_draw and self._randomness.is_order_relevant(node)

    def _pass_zip(self, node: tf.data.Dataset, later: _Later) -> OwnNode | None:
        branches = nodes.inputs(node)
        if not later.only_moves_ranges:
            # Each branch gets a copy of the moved nodes, and all copies must select alike.
            lengths = {int(branch.cardinality()) for branch in branches}
            is_fixed = all(has_lasting_order(each.node) for each in later.moved)
            if not (is_fixed and len(lengths) == 1 and min(lengths) >= 0):
                return None
        is_batched = later.is_batched and _are_batched_alike(branches, later)
        paired = dataclasses.replace(
            later, is_batched=is_batched, needs_positions=True, is_zipped=True
        )
        if not later.is_zipped:
            paired = dataclasses.replace(paired, zips_unshuffled=_may_alternate(node, later))
        return self._own_if_useful(node, paired)

    def _pass_sampling(self, node: tf.data.Dataset, later: _Later) -> OwnNode | None:
        """Passes `sample_from_datasets`, but no fixed sequence of choices."""
        choices, *sources = nodes.inputs(node)
        is_random = any(nodes.kind(each) == "Random" for each in nodes.walk(choices))
        if not is_random or choices.cardinality() != tf.data.INFINITE_CARDINALITY:
            return None
        return OwnNode(node, (Cut(choices), *(self.plan(source, later) for source in sources)))

    def _pass_expansion(self, node: tf.data.Dataset, later: _Later) -> SourcePlan | None:
        (source,) = nodes.inputs(node)
        operations = {op.type for function in nodes.functions(node) for op in function.operations}
        # Endless inner datasets, such as one for each class, are mixed in fixed proportions.
        if "RepeatDataset" in operations and nodes.kind(node) in nodes.INTERLEAVES:
            return None
        if record_files.reads_records(node):
            if files := self._own_files(source, node, later):
                return OwnNode(node, (files,))
        elif not 0 <= source.cardinality() < _MIN_EXPANDED_ELEMENTS * self._limits.num_workers:
            return self._own(node, later)
        return _cut_within_files(node) if later.keeps_parts else None

    def _own_files(
        self, names: tf.data.Dataset, reader: tf.data.Dataset, later: _Later
    ) -> SourcePlan | None:
        kind, limits, is_repeated = nodes.kind(names), self._limits, later.is_repeated
        if kind in (*nodes.UNCHANGED, "Repeat", "Shuffle"):
            is_repeated |= bool(names.cardinality() == tf.data.INFINITE_CARDINALITY)
            later = dataclasses.replace(later, is_repeated=is_repeated)
            below = self._own_files(nodes.inputs(names)[0], reader, later)
            return below and OwnNode(names, (below,))
        # A single unreadable file would leave its worker nothing to repeat.
        if is_repeated and later.ignores_errors and names.cardinality() < 2 * limits.num_workers:
            return None
        if limits.drops_examples or not limits.divides_files:
            return None
        if not (limits.reads_to_end or is_repeated):
            return None
        tolerance = _REPEATED_FILE_TOLERANCE if is_repeated else _FILE_TOLERANCE
        files = record_files.assign(names, reader, limits.num_workers, tolerance)
        return Cut(names, ignores_errors=later.ignores_errors, own_files=files) if files else None


def _cut_within_files(reader: tf.data.Dataset) -> Cut | None:
    """Returns a cut whose parts do not depend on the order of the files, if that varies."""
    (shuffled,) = nodes.inputs(reader)
    files = shuffled
    while nodes.kind(files) in ("Options", "Prefetch", "Shuffle"):
        (files,) = nodes.inputs(files)
    functions = nodes.functions(reader)
    if not functions or any(f.is_random or f.python_calls or f.interleaves for f in functions):
        return None
    if all(map(has_lasting_order, nodes.walk(shuffled))):
        return None
    return Cut(reader, is_scattered=True, files=files)


def _may_alternate(node: tf.data.Dataset, later: _Later) -> bool:
    """Returns whether every N-th element at a cut may be of one kind, such as one class."""
    is_shuffled_later = any(nodes.kind(each.node) == "Shuffle" for each in later.moved)
    return not (is_shuffled_later or _is_shuffled(node))


def _is_shuffled(node: tf.data.Dataset) -> bool:
    kind = nodes.kind(node)
    if kind == "Shuffle" or draws_order(node):
        return True
    return kind in _KEEPS_SHUFFLE and all(map(_is_shuffled, nodes.inputs(node)))


def _may_regroup(batching: nodes.Batching, later: _Later) -> bool:
    """Returns whether workers may take turns with single examples, and not with whole batches.

    Their parts are then equal, but each ends with a short batch, and lacks neighboring examples.
    """
    count = int(batching.source.cardinality())
    is_endless = count == tf.data.INFINITE_CARDINALITY
    if (batching.drops_remainder or later.is_filtered) and not is_endless:
        return False
    if not later.sees_batches:
        return True
    has_short_batch = count > 0 and count % batching.size > 0 and not later.moved
    return (is_endless or has_short_batch) and any(map(draws_order, nodes.walk(batching.source)))


def _are_batched_alike(branches: list[tf.data.Dataset], later: _Later) -> bool:
    """Returns whether zipped batches stay paired if their examples are regrouped."""
    shapes = set()
    for branch in branches:
        node = branch
        while nodes.kind(node) in ("Options", "Prefetch"):
            (node,) = nodes.inputs(node)
        if nodes.kind(node) not in nodes.BATCHES:
            return False
        batching = nodes.Batching(node)
        count = int(batching.source.cardinality())
        if count == tf.data.UNKNOWN_CARDINALITY or not _may_regroup(batching, later):
            return False
        shapes.add((batching.size, count))
    return len(shapes) == 1
