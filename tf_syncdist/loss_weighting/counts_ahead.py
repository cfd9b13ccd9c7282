"""Exchanges counts ahead of a step that XLA compiles, since such a step cannot communicate."""

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_parts


class CountsAhead:
    """The scalars, such as numbers of unmasked tokens, that a step needs summed over the replicas.

    Args:
        batch: The placeholders of the batch in the compiled function.
        totals: Its placeholder for a float64 vector with the sum of each count.
    """

    def __init__(self, batch: Any, totals: tf.Tensor) -> None:
        self._graph, self._totals = totals.graph, totals
        self._batch = _tensors(batch)
        self._counts: list[str] = []
        self._nodes: dict[str, Any] = {}

    def total_of(self, count: tf.Tensor) -> tf.Tensor | None:
        """Returns a count summed over replicas; `None` if it depends on weights or randomness."""
        operations = graph_parts.operations_between(self._batch, count)
        if operations is None or count.graph is not self._graph:
            return None
        self._nodes |= {op.name: op.node_def for op in operations}
        self._counts.append(count.name)
        return self._totals[len(self._counts) - 1]

    def emit(self, batch: Any, all_sum: Callable[[tf.Tensor], tf.Tensor]) -> tf.Tensor:
        """Computes a batch's counts, such as unmasked tokens, and sums them over the replicas."""
        if not self._counts:
            return tf.zeros([0], tf.float64)
        given = {own.name: new for own, new in zip(self._batch, _tensors(batch), strict=True)}
        library, nodes = self._graph.as_graph_def().library, self._nodes.values()
        return all_sum(tf.stack(graph_parts.emit(self._graph, nodes, library, given, self._counts)))


def _tensors(batch: Any) -> Sequence[tf.Tensor]:
    return [value for value in tf.nest.flatten(batch) if value is not None]
