"""Gives each replica the rows that all have of a batch, for losses that compare examples."""

from typing import Any

import tensorflow as tf

from tf_syncdist.strategies.tf_internals import adapter
from tf_syncdist.strategies.tf_internals.loss_trial import Trial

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
    runs = getattr(strategy, "_runs", None)
    if runs is None or context is None or runs.has_learners or adapter.in_symbolic_scope():
        return values
    if isinstance(runs.loss_scale, Trial):
        return tf.nest.map_structure(runs.loss_scale.gather, values)
    replicas = len(strategy.extended.worker_devices)
    index = context.replica_id_in_sync_group % replicas
    if runs.leaves_worker():
        replicas, index = strategy.num_replicas_in_job, context.replica_id_in_sync_group
    if replicas == 1:
        return values
    share = getattr(runs.loss_scale, "share", None)
    with runs.scaling(None):
        return _gathered(context, index, replicas, tf.is_tensor(share), values)


def _gathered(context: Any, index: int, replicas: int, differ: bool, values: Any) -> Any:
    """Returns the rows of all replicas, given those of one, and whether their numbers differ."""
    flat = [tf.convert_to_tensor(v) for v in tf.nest.flatten(values)]
    rows = tf.shape(flat[0])[0]
    before, total = index * rows, replicas * rows
    if differ:
        counts = context.all_reduce("SUM", rows * tf.one_hot(index, replicas, dtype=tf.int32))
        before, total = tf.reduce_sum(counts[:index]), tf.reduce_sum(counts)
    # Each adds its own to the zeros of the others.
    padded = [
        tf.pad(
            v if v.dtype in _TRAVELS else tf.cast(v, tf.int32),
            [[before, total - before - rows], *[[0, 0]] * (v.shape.rank - 1)],
        )
        for v in flat
    ]
    sums = context.all_reduce("SUM", padded)
    found = [tf.cast(s, v.dtype) for s, v in zip(sums, flat, strict=True)]
    return tf.nest.pack_sequence_as(values, found)
