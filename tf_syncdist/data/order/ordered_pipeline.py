"""Rewrites a pipeline for each pass, so that it yields its elements in the common order."""

import collections
import dataclasses
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.own_data import part_of
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.order.randomness import Randomness
from tf_syncdist.data.order.shuffles import (
    SHUFFLES,
    usages,
)
from tf_syncdist.tf_internals.datasets import functions, nodes
from tf_syncdist.tf_internals.datasets.resources import ShuffleGenerator

# Added to the seeds of a worker's own random operations in every pass.
_SEED_SHIFT_PER_PASS = 7_919_000_011
# More than the random operations of any function.
_SEEDS_PER_FUNCTION = 2**20
_OWN_ROWS = "_tf_syncdist_own_rows"


@dataclasses.dataclass
class _Rewrite:
    """The latest rewrite of a dataset, which is reused while its changes stay the same."""

    derived: tf.data.Dataset
    unshared: tf.data.Dataset
    changes: dict[int, dict[str, Any]]
    result: tf.data.Dataset


class OrderedPipeline:
    """One pipeline of an `InputOrder`, as Keras or the program has handed it to the strategy.

    Args:
        order: The order of all inputs.
        dataset: The pipeline. It may have more nodes than the one that `order` was given.
        spare_iterators: How many iterators Keras creates in each pass without reading them.
        whole_batches: Whether no batch of this pipeline is sliced among workers.

    Attributes:
        randomness: Which of its random numbers the workers share.
    """

    def __init__(
        self,
        order: InputOrder,
        dataset: tf.data.Dataset,
        spare_iterators: int = 0,
        whole_batches: bool = False,
    ) -> None:
        self.order = order
        self.randomness = Randomness(dataset, order.slices_batches and not whole_batches)
        self._spare_iterators = spare_iterators
        self._places = {id(node): place for place, node in enumerate(nodes.walk(dataset))}
        self._usages = usages(dataset)
        self._rewrites: dict[int, _Rewrite] = {}

    def for_pass(
        self, derived: tf.data.Dataset, number: int, follows_read_pass: bool = False
    ) -> tf.data.Dataset:
        """Returns a dataset that reads the elements of one pass in the common order.

        Args:
            derived: The pipeline, or a dataset that was built from its nodes and their copies.
            number: The number of the pass.
            follows_read_pass: Whether exactly one iterator has read the previous result, and that
                was for the pass before this one.
        """
        with tf.init_scope():
            if id(derived) not in self._rewrites:
                unshared = nodes.unshare(derived, self._has_racing_readers)
                self._rewrites[id(derived)] = _Rewrite(derived, unshared, {}, unshared)
            last = self._rewrites[id(derived)]
            changes: dict[int, dict[str, Any]] = {}
            readers: collections.Counter[int] = collections.Counter()
            for node in nodes.walk(last.unshared):
                key, origin = self._key(node), id(nodes.origin(node))
                if key not in changes:
                    previous = last.changes.get(key, {})
                    reader, readers[origin] = readers[origin], readers[origin] + 1
                    changes[key] = self._changes(node, number, previous, follows_read_pass, reader)
            if changes != last.changes:
                last.changes = changes
                last.result = nodes.rewrite(last.unshared, lambda node: changes[self._key(node)])
        return last.result

    def forget_rewrites(self) -> None:
        self._rewrites.clear()

    def _has_racing_readers(self, node: tf.data.Dataset) -> bool:
        shuffle = self.order.shuffle(node)
        return shuffle is not None and shuffle.has_racing_readers

    def _key(self, node: tf.data.Dataset) -> int:
        """Returns a key that all copies of a node share, so that they also share a generator."""
        return id(node if part_of(node) or self._has_racing_readers(node) else nodes.origin(node))

    def _changes(
        self,
        node: tf.data.Dataset,
        number: int,
        previous: dict[str, Any],
        was_read: bool,
        reader: int,
    ) -> dict[str, Any]:
        """Returns the argument overrides, such as seeds, that fix a node's order in a pass."""
        place = self._places.get(id(nodes.origin(node)))
        if place is None:
            return _with_seeds_of_pass(node, number) if _OWN_ROWS in vars(node) else {}
        place += self.order.shift_of(nodes.origin(node))
        if self.order.is_per_worker(node):
            return self._for_own_data(node, place, number)
        if part_of(node) and nodes.kind(node) in nodes.MAPS:
            is_seeded = nodes.functions(node)[0].has_seeded_ops
            fills_cache = self._usages[id(nodes.origin(node))].caches
            return _with_seeds_of_pass(node, number) if is_seeded and not fills_cache else {}
        shuffle = self.order.shuffle(node)
        if shuffle is not None and part_of(node):
            return shuffle.own_arguments(number, self.order.worker, reader)
        if shuffle is not None:
            return shuffle.arguments(number, self._spare_iterators, previous, was_read, reader)
        is_random = any(function.is_random for function in nodes.functions(node))
        is_shared = is_random and self.randomness.is_order_relevant(node)
        if previous and not is_shared:
            return previous
        return self._for_common_function(node, place, number, is_shared)

    def _for_own_data(self, node: tf.data.Dataset, place: int, number: int) -> dict[str, Any]:
        if nodes.kind(node) not in SHUFFLES or nodes.has_explicit_seed(node):
            return {}
        varying = (self.order.seed, place, number) if nodes.reshuffles(node) else nodes.seeds(node)
        seeds = (nodes.seeds(node)[0], derive_seed(varying, self.order.worker))
        generator = ShuffleGenerator(seeds) if nodes.reshuffles(node) else None
        return {"seed2": seeds[1], "generator": generator}

    def _for_common_function(
        self, node: tf.data.Dataset, place: int, number: int, is_shared: bool
    ) -> dict[str, Any]:
        own_functions = nodes.functions(node)
        changes: dict[str, Any] = {}
        if nodes.may_reorder(node):
            changes["as_kind"] = nodes.kind(node)
        calls_python = any(function.python_calls for function in own_functions)
        may_draw = is_shared or (calls_python and self.randomness.is_order_relevant(node))
        if may_draw and "Parallel" in nodes.kind(node):
            # Parallel calls would take the shared numbers in another order on each worker.
            changes["as_kind"] = "Map" if nodes.kind(node) in nodes.MAPS else "Interleave"
        if nodes.has_default_cycle(node):
            changes["cycle_length"] = self.order.cycle_length(nodes.parallel_calls(node))
        if is_shared or any(map(_has_inner_threads, own_functions)):
            fills_cache = self._usages[id(nodes.origin(node))].caches
            seed = derive_seed(self.order.seed, place, 0 if fills_cache else number)
            changes["new_functions"] = [
                function.edited(self._edit(node, seed if is_shared else None, index))
                for index, function in enumerate(own_functions)
            ]
        return changes

    def _edit(self, node: tf.data.Dataset, seed: int | None, index: int) -> functions.Edit:
        edits: list[Callable[[Any, Any], None]] = [
            functions.fix_inner_order(self.order.inner_cycle_lengths(node), seed is not None)
        ]
        if seed is not None:
            edits.append(functions.seed_unseeded(seed, 1 + index * _SEEDS_PER_FUNCTION))

        def edit(definition: Any, graph_node: Any) -> None:
            for each in edits:
                each(definition, graph_node)

        return edit


def draws_for_own_rows(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Marks a `map` over a worker's own examples, so that it gets new seeds in each pass."""
    vars(dataset)[_OWN_ROWS] = True
    return dataset


def _with_seeds_of_pass(node: tf.data.Dataset, number: int) -> dict[str, Any]:
    if not number:
        return {}
    shift = functions.shift_seeds(number * _SEED_SHIFT_PER_PASS)
    return {"new_functions": [function.edited(shift) for function in nodes.functions(node)]}


def _has_inner_threads(function: functions.DatasetFunction) -> bool:
    """Returns whether the order of a dataset inside a function may depend on the machine."""
    return function.interleaves or any(
        "Parallel" in op.type and "Dataset" in op.type and op.get_attr("deterministic") == b"false"
        for op in function.operations
    )
