"""Determines whether an input gives a worker other examples in each epoch by itself."""

import tensorflow as tf

from tf_syncdist.data.call_input import CallInput
from tf_syncdist.data.order.shuffles import SHUFFLES
from tf_syncdist.data.sources import source_plan, torch_loaders
from tf_syncdist.tf_internals.datasets import nodes


def has_fixed_parts(source: source_plan.SourcePlan | None, call: CallInput | None) -> bool:
    """Returns whether a worker may get the same part of a divided source in every epoch."""
    if source is not None:
        return source_plan.has_fixed_parts(source)
    assert call is not None
    if torch_loaders.is_loader(call.data):
        return not torch_loaders.is_shuffled(call.data)
    return not getattr(call.arguments["x"], "shuffles", False)


def moves_examples(data: object, call: CallInput | None) -> bool:
    """Returns whether examples change their position within a batch between epochs."""
    if isinstance(data, tf.data.Dataset):
        is_batched = any("Batch" in nodes.kind(node) for node in nodes.walk(data))
        return is_batched and _reshuffles_examples(data)
    return call is not None and bool(call.examples) and call.arguments.get("shuffle", True) is True


def _reshuffles_examples(dataset: tf.data.Dataset) -> bool:
    """A shuffle does not count if it moves whole batches or files, or if a cache freezes it."""
    kind = nodes.kind(dataset)
    if kind in nodes.CACHES or "FlatMap" in kind or "Interleave" in kind:
        return False
    if kind in SHUFFLES and nodes.reshuffles(dataset):
        return not any("Batch" in nodes.kind(node) for node in nodes.walk(dataset))
    sources = nodes.inputs(dataset)
    return bool(sources) and all(map(_reshuffles_examples, sources))
