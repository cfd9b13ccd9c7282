"""Gives each replica the rows that all have of a batch, for losses that compare examples."""

import functools
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.training.losses.loss_trial import Trial
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.replicas import current_tracer

# What can be added up travels as it is, all else as one of these.
_TRAVELS = (tf.float16, tf.bfloat16, tf.float32, tf.float64, tf.int32, tf.int64)


def gather_batch(values: Any) -> Any:
    """Returns the rows that all workers have of a batch, in the order of the workers.

    A worker computes its part of a batch. A loss that compares examples, as contrastive losses do,
    has more to compare them with if it is given those of all workers. Gradients pass to the workers
    that the rows are from. This takes an exchange in the forward pass and one in the backward pass,
    so it needs `backup_workers=0`.

    Args:
        values: A tensor whose first dimension is that of the examples, or a nest of such tensors.

    Returns:
        The same nest with the rows of all workers; `values` themselves where one process computes
        the whole batch, as with one worker and in `evaluate`.

    Example:

    >>> import tensorflow as tf
    >>> gather_batch(tf.constant([[1.0], [2.0]])).shape
    TensorShape([2, 1])
    """
    strategy, context = tf.distribute.get_strategy(), tf.distribute.get_replica_context()
    runs = current_tracer()
    if runs is None or context is None or runs.has_learners or adapter.in_symbolic_scope():
        return values
    if isinstance(runs.loss_scale, Trial):
        return tf.nest.map_structure(runs.loss_scale.gather, values)
    replicas = len(strategy.extended.worker_devices)
    index = context.replica_id_in_sync_group % replicas
    if runs.leaves_worker():
        # Those of an elastic job are the pieces of a batch.
        replicas = max(strategy.num_replicas_in_job, int(runs.replicas_in_update))
        index = context.replica_id_in_sync_group
    if replicas == 1:
        return values
    scale = runs.loss_scale
    # Whether an exchange is one of the program's own is known by their order.
    with runs.scaling(None):
        add = functools.partial(context.all_reduce, "SUM")
        return _gathered(add, index, replicas, scale, values)


def _gathered(add: Callable, index: Any, replicas: int, scale: Any, values: Any) -> Any:
    """Returns the rows of all replicas, given those of one and what adds values up over them."""
    flat = [tf.convert_to_tensor(v) for v in tf.nest.flatten(values)]
    rows = tf.shape(flat[0])[0]
    before, total = index * rows, replicas * rows
    if scale is not None and scale.shares:
        rows = tf.where(scale.share > 0, rows, 0)
        counts = add(rows * tf.one_hot(index, replicas, dtype=tf.int32))
        before, total = tf.reduce_sum(counts[:index]), tf.reduce_sum(counts)
        # Who is too far behind is given zeros, and another worker's state afterwards.
        total = tf.maximum(total, before + rows)
    # Each adds its own to the zeros of the others.
    padded = [
        tf.pad(
            (v if v.dtype in _TRAVELS else tf.cast(v, tf.int32))[:rows],
            [[before, total - before - rows], *[[0, 0]] * (v.shape.rank - 1)],
        )
        for v in flat
    ]
    sums, found = add(padded) if scale is None else scale.summed(padded, add), []
    for value, whole in zip(flat, sums, strict=True):
        whole.set_shape([None, *value.shape[1:]])
        found.append(tf.cast(whole, value.dtype))
    return tf.nest.pack_sequence_as(values, found)
