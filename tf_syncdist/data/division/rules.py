"""The rules by which a pipeline is rewritten, so that each worker prepares only its own rows.

A rewrite *defers* a `map`: the worker first selects its rows of each batch, and then calls the
function on those rows. These are all the rules; no other rewrite is applied.

1. **A function may be deferred if its calls are independent of each other**, because then leaving
   out other workers' calls changes nothing. Its graph must contain only stateless operations, reads
   and random draws. Python code counts as independent only in a parallel `map`, whose calls have no
   order in one process either, or if the program has declared it `stateful=False`.
2. **Random numbers are deferred only if they change values and not the order** (`randomness.py`).
   Each worker then draws other numbers from the same distribution, as for dropout.
3. **Seeded functions are deferred all together or not at all.** Two functions with one seed stay
   paired only if they see the same elements. This covers the branches of a `zip`.
4. **A deferred `map` passes `take`, `skip`, `repeat`, `shard`, `prefetch`, `shuffle`, `zip` and
   `concatenate`**, because these select elements by position alone, and a `map` keeps positions. A
   moved `shuffle` keeps its generator.
5. **A buffer is never moved to where it holds larger elements** (`element_sizes.py`). An element
   whose raw form is larger than its prepared form is prepared before it enters the buffer.
6. **A deferred `map` passes `batch`** unless the batch is padded to its longest row, because only
   then does a row depend on the other rows.
7. **A `map` behind `batch` is deferred if its graph proves that rows are independent**
   (`graph_analysis`), or if workers take whole batches.
8. **Every other transformation is a barrier.** Each worker reads everything before a barrier, as
   one process would.
9. **A `cache` behind `batch` is no barrier if it only freezes the order.** Its batches never
   change, so a worker keeps its rows in a private cache. The script's cache stays empty, and
   another reader that fills it gets the same examples.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.data.order import python_code, randomness
from tf_syncdist.data.order.randomness import Randomness
from tf_syncdist.data.order.shuffles import SHUFFLES
from tf_syncdist.tf_internals import op_types, subgraphs
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction, seeds_of

# Rule 4: the transformations with one input that select elements by position alone.
BY_POSITION = ("Options", "Prefetch", "Repeat", "Shard", "Shuffle", "Skip", "Take")

# Rule 1: the stateful operations whose result does not depend on earlier calls.
_INDEPENDENT_OPS = (
    *op_types.CONTAINERS,
    *op_types.READS,
    *op_types.STATEFUL_PYTHON_CALLS,
    "Assert",
    "PrintV2",
    "ReadFile",
)


@dataclasses.dataclass(frozen=True)
class Rules:
    """Decides which functions of one pipeline may be deferred.

    Attributes:
        dataset: The pipeline.
        randomness: Which of its random numbers all workers share.
        defers_python: Whether Python code may be deferred; see `InputOrder.may_divide_python`.
        defers_seeded: Whether functions with seeded random numbers may be deferred.
    """

    dataset: tf.data.Dataset
    randomness: Randomness
    defers_python: bool = True
    defers_seeded: bool = True

    @property
    def is_rewritable(self) -> bool:
        """Whether the pipeline is small enough to be rewritten at all."""
        return sum(1 for _ in nodes.walk(self.dataset)) <= nodes.MAX_NODES

    def unshared_leaves(self, node: tf.data.Dataset) -> list[bool]:
        """Returns, for each component of a dataset's elements, whether it may differ by worker."""
        return self.randomness.unshared_leaves(node, in_python=self.defers_python)

    def may_defer(self, node: tf.data.Dataset) -> bool:
        """Returns whether a `map` may run after sharding, on this worker's elements only."""
        (function,) = nodes.functions(node)
        if self.randomness.is_order_relevant(node) and (
            function.is_random or function.python_calls
        ):
            return False
        if function.is_seeded and not self.defers_seeded:
            return False
        if function.python_calls and not self._may_defer_python(node, function):
            return False
        return _has_independent_calls(function) and not self._reads_written_variable(function)

    def may_defer_rows(self, node: tf.data.Dataset) -> bool:
        """Returns whether a `map` over batches may run on only this worker's part of each."""
        return not randomness.depends_on_batch(node) and self.may_defer(node)

    def may_cache_rows(self, cache: tf.data.Dataset) -> bool:
        """Returns whether a worker may cache only its part of each batch; see rule 9."""
        before = list(nodes.walk(cache))[:-1]
        if nodes.kind(cache) != "Cache" or not nodes.can_copy(cache):
            return False
        if any(
            function.is_random or function.python_calls or function.variables
            for node in before
            for function in nodes.functions(node)
        ):
            return False
        if not any(nodes.kind(node) in SHUFFLES and nodes.reshuffles(node) for node in before):
            return True
        # The frozen order must not decide which examples are in the dataset, or in a split of it.
        return all(map(_keeps_all_examples, nodes.walk(self.dataset)))

    def apply(self, rewrite: Callable[[Rules], Any], result_of: Callable[[Any], Any]) -> Any:
        """Returns `rewrite(self)`, ensuring that it postpones all seeded `map` calls or none.

        If the first attempt leaves any of them in place, a second attempt postpones none.

        Args:
            rewrite: Rewrites the pipeline according to some rules.
            result_of: Returns the dataset that `rewrite`'s result reads, or `None` if it failed.
        """
        rewritten = rewrite(self)
        dataset = result_of(rewritten)
        seeded = {id(node) for node in nodes.walk(self.dataset) if randomness.is_seeded_map(node)}
        if dataset is None or seeded.isdisjoint(id(nodes.origin(n)) for n in nodes.walk(dataset)):
            return rewritten
        return rewrite(dataclasses.replace(self, defers_seeded=False))

    def _may_defer_python(self, node: tf.data.Dataset, function: DatasetFunction) -> bool:
        if not self.defers_python or nodes.parallel_calls(node) in (None, 1):
            return False
        called = map(subgraphs.python_function, function.python_calls)
        return not any(map(python_code.reaches_seeded_generator, called))

    def _reads_written_variable(self, function: DatasetFunction) -> bool:
        """Returns whether a function reads a variable that another function of the pipeline writes.

        The value that it reads would depend on when it is called.
        """
        read = set(map(id, function.variables)) - set(map(id, function.generator_states))
        return bool(read) and any(
            not read.isdisjoint(map(id, other.variables)) and not _has_independent_calls(other)
            for node in nodes.walk(self.dataset)
            for other in nodes.functions(node)
        )


def can_be_reread(dataset: tf.data.Dataset) -> bool:
    """Returns whether abandoning a pass and reading it again has no effect but on random draws."""

    def is_harmless(node: tf.data.Dataset, function: DatasetFunction) -> bool:
        # TensorFlow marks the creation of an inner dataset as stateful.
        creates_datasets = "Interleave" in nodes.kind(node) or nodes.kind(node) == "FlatMap"
        is_pure = _has_independent_calls(function) or (creates_datasets and not function.variables)
        return is_pure and not function.python_calls

    return all(
        nodes.kind(node) not in ("FileCache", "Snapshot")
        and all(is_harmless(node, function) for function in nodes.functions(node))
        for node in nodes.walk(dataset)
    )


def _keeps_all_examples(node: tf.data.Dataset) -> bool:
    """Returns whether a node yields the same examples for each order that a shuffle may draw."""
    kind = nodes.kind(node)
    if not any(
        nodes.kind(each) in SHUFFLES and nodes.reshuffles(each) for each in nodes.walk(node)
    ):
        return True
    if kind in nodes.BATCHES:
        return not nodes.Batching(node).drops_remainder
    return kind in (*nodes.ONE_TO_ONE, *nodes.INTERLEAVES, "Cache", "FlatMap", "Repeat", "Shuffle")


def _has_independent_calls(function: DatasetFunction) -> bool:
    # It is not known which variable an assignment in an inner function writes.
    has_only_generators = len(function.generator_states) == len(function.variables)
    allowed = (*_INDEPENDENT_OPS, *(op_types.GENERATOR_UPDATES if has_only_generators else ()))
    return all(
        op.type in allowed or not op.op_def.is_stateful or _is_random_draw(op)
        for op in function.operations
    )


def _is_random_draw(op: tf.Operation) -> bool:
    return seeds_of(op) is not None and "Dataset" not in op.type and "Queue" not in op.type
