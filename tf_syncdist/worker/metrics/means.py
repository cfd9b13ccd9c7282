"""Weights each replica's value in a `keras.metrics.Mean` by its share of the global batch."""

from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting, current_scale
from tf_syncdist.tf_internals import graph_adapter


@graph_adapter.own_code
def update_mean(
    original: Callable, metric: keras.metrics.Mean, /, values: Any, sample_weight: Any = None
) -> Any:
    """Replaces `Mean.update_state`, to weight a value by the replica's fraction of the batch."""
    scale = current_scale()
    if scale is None:
        return original(metric, values, sample_weight=sample_weight)
    values = scale.logged(values)
    with scale.suspended():
        if isinstance(scale, ReplicaWeighting):
            sample_weight = scale.weight(values, sample_weight)
            if len(scale.shares) > 1 and isinstance(values, tf.Tensor):
                # In an evaluation, a device may get no example. Its mean is NaN, also at weight 0.
                values = tf.where(scale.share > 0, values, tf.zeros_like(values))
        return original(metric, values, sample_weight=sample_weight)
