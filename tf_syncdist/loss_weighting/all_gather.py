"""Builds an all-gather from an all-reduce, the only collective that the aggregator offers."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.loss_weighting.weighting import as_complex, as_real
from tf_syncdist.tf_internals.replicas import current_tracer

# Other dtypes are sent as int32.
_SUMMABLE = (tf.float16, tf.bfloat16, tf.float32, tf.float64, tf.int32, tf.int64)


def gather_rows(
    tensors: Sequence[tf.Tensor],
    all_sum: Callable[[list[tf.Tensor], Callable], list[tf.Tensor]],
    has_rows: Any = None,
) -> list[tf.Tensor]:
    """Returns the rows of all replicas, in the order of the replicas.

    Args:
        tensors: This replica's tensors, with equally many rows.
        all_sum: Is given tensors and a plain all-reduce, and returns their sums.
        has_rows: Whether this replica's rows count. If it is `None`, all replicas have the same
            number of rows, which saves an exchange.
    """
    strategy, context = tf.distribute.get_strategy(), tf.distribute.get_replica_context()
    tracer = current_tracer()
    replicas = len(strategy.extended.worker_devices)
    index = context.replica_id_in_sync_group % replicas
    if tracer.leaves_worker():
        # In an elastic job, the replicas are the pieces of a batch.
        replicas = max(strategy.num_replicas_in_job, int(tracer.replicas_in_update))
        index = context.replica_id_in_sync_group
    if replicas == 1:
        return list(tensors)
    # These all-reduces are not the program's own.
    with tracer.scaling(None):
        all_reduce = functools.partial(context.all_reduce, "SUM")
        rows = tf.shape(tensors[0])[0]
        start, total = index * rows, replicas * rows
        if has_rows is not None:
            rows = tf.where(has_rows, rows, 0)
            counts = all_reduce(rows * tf.one_hot(index, replicas, dtype=tf.int32))
            start, total = tf.reduce_sum(counts[:index]), tf.reduce_sum(counts)
            # A worker that has fallen too far behind receives zeros, and a peer's state later.
            total = tf.maximum(total, start + rows)
        padded = [
            tf.pad(
                (t if t.dtype in _SUMMABLE else tf.cast(t, tf.int32))[:rows],
                [[start, total - start - rows], *[[0, 0]] * (t.shape.rank - 1)],
            )
            for t in map(as_real, tensors)
        ]
        results = []
        for tensor, summed in zip(tensors, all_sum(padded, all_reduce), strict=True):
            gathered = as_complex(summed) if tensor.dtype.is_complex else summed
            gathered.set_shape([None, *tensor.shape[1:]])
            results.append(tf.cast(gathered, tensor.dtype))
        return results
