"""Hashes the data that a worker has prepared, before the reference's batches replace it."""

import hashlib
import os
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.verification import internals

_SAMPLED_ROWS = 256


def of_sources(data: Any) -> list[str]:
    """Returns a hash of each array in a nest, including the arrays that datasets start from."""
    digests = []
    for leaf in keras.tree.flatten(data):
        if isinstance(leaf, tf.data.Dataset):
            policy = leaf.options().experimental_distribute.auto_shard_policy
            if policy is not tf.data.experimental.AutoShardPolicy.OFF:
                digests += of_sources(internals.source_tensors(leaf))
        elif isinstance(leaf, tf.Tensor):
            if leaf.dtype not in (tf.variant, tf.resource):
                digests.append(_digest(leaf))
        elif isinstance(leaf, np.ndarray) or hasattr(leaf, "iloc"):
            digests.append(_digest(np.asarray(leaf)))
    return digests


def of_shards(data: Any) -> list[str]:
    """Describes the part of a dataset that the script selects, as by `shard(workers, index)`.

    Plain Keras reads worker 0's part, so only a comparison of the workers reveals such sharding.
    """
    if not isinstance(data, tf.data.Dataset):
        return []
    policy = data.options().experimental_distribute.auto_shard_policy
    if policy is tf.data.experimental.AutoShardPolicy.OFF:
        return []
    return [f"from {position}" for position in internals.start_positions(data)]


def _digest(array: Any) -> str:
    shape = tuple(array.shape)
    rows = np.asarray(array[:: shape[0] // _SAMPLED_ROWS + 1] if shape else array)
    if rows.dtype.kind in "OSU":
        # Each worker may keep the same files in a temporary directory of its own.
        content = repr([os.path.basename(str(item)) for item in rows.flat]).encode()
    else:
        content = rows.tobytes()
    return f"{shape} {hashlib.blake2b(content, digest_size=8).hexdigest()}"
