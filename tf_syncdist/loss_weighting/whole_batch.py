"""Gives each replica the global batch, for losses that compare examples."""

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.loss_weighting.all_gather import gather_rows
from tf_syncdist.tf_internals import layer_adapter
from tf_syncdist.tf_internals.replicas import current_tracer


def gather_batch(values: Any) -> Any:
    """All-gathers `values` along the batch axis: returns all workers' examples, in worker order.

    Each worker computes its part of the global batch. A loss that compares examples, such as a
    contrastive loss, needs the rows of all workers to equal that of one process. Gradients flow
    back to the workers that the rows came from. This costs one all-reduce in the forward pass and
    one in the backward pass, so it needs `backup_workers=0`.

    Args:
        values: A tensor whose first axis is the batch axis, or a nest of such tensors.

    Returns:
        The same nest with the rows of all workers. Where one process computes the global batch,
        as with a single worker and in `evaluate`, the result is `values`.

    Example:

    >>> import tensorflow as tf
    >>> gather_batch(tf.constant([[1.0], [2.0]])).shape
    TensorShape([2, 1])
    """
    return gather_with_masks(values, is_explicit=True)


def gather_with_masks(values: Any, is_explicit: bool) -> Any:
    """All-gathers tensors along the batch axis, with their attached Keras masks and logits.

    `is_explicit` says whether the user's script asked for the all-gather.
    """
    tracer, context = current_tracer(), tf.distribute.get_replica_context()
    if tracer is None or context is None or layer_adapter.in_symbolic_scope():
        return values
    if not tracer.capabilities.shares_batch:
        return values
    flat = tf.nest.flatten(values)
    attached = {
        (index, name): tensor
        for index, value in enumerate(flat)
        for name, tensor in layer_adapter.attachments(value).items()
    }
    tensors = [*flat, *attached.values()]
    scale = tracer.replica_weighting
    results = _in_custom_loop(tensors) if scale is None else scale.gathered(tensors, is_explicit)
    for (index, name), tensor in zip(attached, results[len(flat) :], strict=True):
        layer_adapter.attach(results[index], name, tensor)
    return tf.nest.pack_sequence_as(values, results[: len(flat)])


def _in_custom_loop(values: Sequence[Any]) -> list[tf.Tensor]:
    tensors = [tf.convert_to_tensor(value) for value in values]
    return gather_rows(tensors, lambda padded, all_reduce: all_reduce(padded))
