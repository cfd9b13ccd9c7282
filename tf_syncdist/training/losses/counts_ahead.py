"""Counts words that are not masked ahead of a compiled step, in which nothing can be exchanged."""

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.training.tf_internals import graph_parts


class CountsAhead:
    """The counts that a function needs of all replicas, as far as they follow from its batch.

    Args:
        batch: What stands for the batch while the function is traced, and
        totals: for a vector with the sum of each count over the replicas.
    """

    def __init__(self, batch: Any, totals: tf.Tensor) -> None:
        self._graph, self._totals = totals.graph, totals
        self._batch = [t.name for t in _tensors(batch)]
        self._counts: list[str] = []
        self._nodes: dict[str, Any] = {}

    def total_of(self, count: tf.Tensor) -> tf.Tensor | None:
        """Returns the sum of a count; `None` if it depends on variables or random numbers."""
        reached, left = {}, [count]
        while left:
            op = (tensor := left.pop()).op
            if tensor.graph is not self._graph:
                return None
            if tensor.name in self._batch or op.name in reached:
                continue
            if op.type == "Placeholder" or op.op_def.is_stateful:
                return None
            reached[op.name] = op.node_def
            left += op.inputs
        self._nodes |= reached
        self._counts.append(count.name)
        return self._totals[len(self._counts) - 1]

    def emit(self, batch: Any, add_up: Callable[[tf.Tensor], tf.Tensor]) -> tf.Tensor:
        """Emits the counts of a batch, and returns what `add_up` makes of them."""
        if not self._counts:
            return tf.zeros([0])
        given = dict(zip(self._batch, _tensors(batch), strict=True))
        library, nodes = self._graph.as_graph_def().library, self._nodes.values()
        return add_up(tf.stack(graph_parts.emit(self._graph, nodes, library, given, self._counts)))


def _tensors(batch: Any) -> Sequence[tf.Tensor]:
    return [value for value in tf.nest.flatten(batch) if value is not None]
