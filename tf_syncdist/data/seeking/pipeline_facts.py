"""Proves which elements and passes of a pipeline can be left out without changing later ones.

The methods also accept pipelines that the strategy has derived from the script's. The functions
that it has added there depend only on their element, or were deferred by `division/rules.py`.
"""

from collections.abc import Iterator

import tensorflow as tf

from tf_syncdist.data.batches.ratios import ratio_of
from tf_syncdist.data.division.rules import BY_POSITION, Rules
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.order.shuffles import SHUFFLES, usages
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.datasets.resources import ShuffleGenerator

# These yield the same elements for any order of their input, though in another order.
_ELEMENT_WISE = (
    *nodes.ONE_TO_ONE,
    *nodes.EXPANDING,
    *("Concatenate", "Filter", "IgnoreErrors", "Shuffle"),
)
# Dividing a pipeline moves or rebuilds these.
_REBUILT = (
    *nodes.MAPS,
    *nodes.ALIASES,
    *nodes.BATCHES,
    *("Concatenate", "Options", "Prefetch", "Repeat", "Zip"),
)


class PipelineFacts:
    """The facts about one of the script's pipelines.

    Attributes:
        has_cache: Whether the pipeline has a cache.
    """

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        pipeline = list(nodes.walk(rules.dataset))
        self._places = {id(node): place for place, node in enumerate(pipeline)}
        self._batch_sizes = [
            nodes.argument(node, "batch_size")
            for node in pipeline
            if nodes.kind(node) in nodes.BATCHES
        ]
        self.has_cache = any(nodes.kind(node) in nodes.CACHES for node in pipeline)
        self._independent: dict[int, bool] = {}

    @property
    def is_rereadable(self) -> bool:
        """Whether an abandoned iterator leaves the examples of the next one unchanged."""
        return all(map(self.is_independent, nodes.walk(self._rules.dataset)))

    @property
    def has_seeded_augmentation(self) -> bool:
        """Whether leaving out an element changes random numbers that would be reproducible."""
        return any(
            _is_seeded(node) and nodes.parallel_calls(node) in (None, 1)
            for node in nodes.walk(self._rules.dataset)
            if self.is_independent(node)
        )

    def is_of_script(self, node: tf.data.Dataset) -> bool:
        return id(nodes.origin(node)) in self._places

    def repeats_numbers(self, derived: tf.data.Dataset) -> bool:
        """Returns whether a `repeat` follows a counter that the strategy has added."""
        repeats = (node for node in nodes.walk(derived) if nodes.kind(node) == "Repeat")
        return any(
            nodes.kind(node) == "Range" and not self.is_of_script(node)
            for node in nodes.walk(*repeats)
        )

    def is_independent(self, node: tf.data.Dataset) -> bool:
        """Returns whether omitting calls of a node's functions changes only later augmentation."""
        if not self.is_of_script(node):
            return True
        origin = nodes.origin(node)
        if id(origin) not in self._independent:
            self._independent[id(origin)] = self._prove_independent(origin)
        return self._independent[id(origin)]

    def _prove_independent(self, node: tf.data.Dataset) -> bool:
        functions = nodes.functions(node)
        # A dataset that is a value may contain shuffles, which the analysis does not see.
        specs = () if nodes.inputs(node) else tf.nest.flatten(node.element_spec)
        if any(isinstance(spec, tf.data.DatasetSpec) for spec in specs):
            return False
        if any(tensor.dtype == tf.variant for each in functions for tensor in each.captures):
            return False
        if nodes.kind(node) in nodes.MAPS:
            return self._rules.may_defer(node)
        orders = self._rules.randomness.is_order_relevant(node)
        return not any(
            f.python_calls or f.variables or f.reads_iterator or (f.is_random and orders)
            for f in functions
        )

    def keeps_seeds_paired(self, branches: list[tf.data.Dataset]) -> bool:
        """Returns whether seeded functions, as for images and masks, would omit the same calls."""
        outlines = {
            tuple((nodes.kind(node), self.is_independent(node)) for node in nodes.walk(branch))
            for branch in branches
            if any(map(_is_seeded, nodes.walk(branch)))
        }
        return len(outlines) <= 1

    def has_independent_passes(self, dataset: tf.data.Dataset) -> bool:
        """Returns whether the passes over a dataset share no state but that of its shuffles."""
        return all(map(self.is_independent, _read_in_each_pass(dataset)))

    def length_key(self, dataset: tf.data.Dataset) -> int:
        """Identifies the input of a `repeat`, for any number of workers."""
        pipeline = list(nodes.walk(dataset))
        places = {
            self._places[id(nodes.origin(node))]
            for node in pipeline
            if self.is_of_script(node) and nodes.kind(node) not in _REBUILT
        }
        is_batched = any(nodes.kind(node) in (*nodes.BATCHES, "Window") for node in pipeline)
        return derive_seed(sorted(places), self._batch_sizes if is_batched else ())


def has_generator_source(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline runs a Python generator in every pass."""
    functions = (each for node in _read_in_each_pass(dataset) for each in nodes.functions(node))
    return any(each.runs_generator for each in functions)


def can_be_restarted(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline takes no elements from a generator or another iterator."""
    return not any(
        function.runs_generator or function.reads_iterator
        for node in nodes.walk(dataset)
        for function in nodes.functions(node)
    )


def draws_per_pass(dataset: tf.data.Dataset) -> list[tuple[ShuffleGenerator, int]] | None:
    """Returns how far a pass advances each shuffle's generator; `None` if that is uncertain."""
    found, usage_of, pipeline = [], usages(dataset), list(_read_in_each_pass(dataset))
    # These may or may not start an iterator over an input.
    lazy = ("Concatenate", "DirectedInterleave", "Snapshot", *nodes.CACHES)
    is_uncertain = any(nodes.kind(node) in ("Zip", "Take", "TakeWhile") for node in pipeline)
    uncertain = {
        id(below)
        for node in pipeline
        if nodes.kind(node) in lazy and (is_uncertain or nodes.kind(node) != "Concatenate")
        for below in nodes.walk(node)
    }
    for node in filter(_reshuffles, pipeline):
        usage, generator = usage_of[id(node)], nodes.generator_of(node)
        if generator is None or id(node) in uncertain or usage.iterators != usage.readers:
            return None
        found.append((generator, usage.readers))
    return found


def has_fixed_length(dataset: tf.data.Dataset) -> bool:
    """Returns whether all of a dataset's independent passes have the same number of elements."""
    if dataset.cardinality() != tf.data.UNKNOWN_CARDINALITY:
        return True
    if ratio_of(dataset) is not None or nodes.kind(dataset) in (*BY_POSITION, "Concatenate"):
        return all(map(has_fixed_length, nodes.inputs(dataset)))
    reordered: set[int] = set()
    for node in _read_in_each_pass(dataset):
        if any(len(f.variables) > len(f.generator_states) for f in nodes.functions(node)):
            return False
        if _reshuffles(node) or any(id(source) in reordered for source in nodes.inputs(node)):
            reordered.add(id(node))
            if nodes.kind(node) not in _ELEMENT_WISE:
                return False
    return True


def _read_in_each_pass(dataset: tf.data.Dataset) -> Iterator[tf.data.Dataset]:
    """Yields the nodes of a pipeline, except those that only fill a cache."""
    pipeline, usage_of, read = list(nodes.walk(dataset)), usages(dataset), {id(dataset)}
    for node in reversed(pipeline):
        is_filled_once = nodes.kind(node) in nodes.CACHES and not usage_of[id(node)].is_truncated
        if id(node) in read and not is_filled_once:
            read.update(map(id, nodes.inputs(node)))
    return (node for node in pipeline if id(node) in read)


def _reshuffles(node: tf.data.Dataset) -> bool:
    return nodes.kind(node) in SHUFFLES and nodes.reshuffles(node)


def _is_seeded(node: tf.data.Dataset) -> bool:
    return any(function.is_seeded for function in nodes.functions(node))
