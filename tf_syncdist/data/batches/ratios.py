"""Tells how many elements a dataset node reads for those that it yields."""

from typing import NamedTuple

import tensorflow as tf

from tf_syncdist.tf_internals.datasets import nodes

_ATTRIBUTE = "_tf_syncdist_ratio"


class Ratio(NamedTuple):
    """A node turns each complete run of `inputs` elements into exactly `outputs` elements.

    Attributes:
        is_spread: Whether that also holds within a run: any first k inputs yield k times the ratio,
            rounded up.
    """

    inputs: int
    outputs: int
    is_spread: bool = False

    def inputs_before(self, count: int) -> tuple[int, int]:
        """Returns how many inputs lie wholly before an output, and how many outputs they yield."""
        if self.is_spread:
            inputs = count * self.inputs // self.outputs
            return inputs, -(-inputs * self.outputs // self.inputs)
        runs = count // self.outputs
        return runs * self.inputs, runs * self.outputs


def with_ratio(
    node: tf.data.Dataset, inputs: int, outputs: int, is_spread: bool = False
) -> tf.data.Dataset:
    """Declares the ratio of a `flat_map` or `filter` with a known function. Copies keep it."""
    vars(node)[_ATTRIBUTE] = Ratio(inputs, outputs, is_spread)
    return node


def ratio_of(node: tf.data.Dataset) -> Ratio | None:
    """Returns the ratio of a node that keeps the order; `None` if it has none."""
    kind = nodes.kind(node)
    if kind in (*nodes.MAPS, *nodes.ALIASES, "Options", "Prefetch", "Zip"):
        return Ratio(1, 1)
    if kind in nodes.BATCHES:
        return Ratio(nodes.argument(node, "batch_size"), 1)
    if kind == "Window":
        return Ratio(nodes.argument(node, "shift"), 1)
    if kind == "Shard":
        return Ratio(nodes.argument(node, "num_shards"), 1)
    return vars(node).get(_ATTRIBUTE)
