"""Measures a training input without reading it, to notice that files were added or removed."""

import contextlib
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals import grain_datasets
from tf_syncdist.tf_internals.datasets import nodes

_SAMPLED_VALUES = 256


class Outline(NamedTuple):
    """See `InputOutline` in the protocol."""

    size: int = 0
    hash: int = 0


def outline_of(data: Any, examples: int | None = None) -> Outline:
    """Returns the outline of any input of `fit`; `examples` is the length of arrays."""
    samples = []
    if isinstance(data, tf.data.Dataset):
        sources = [node for node in nodes.walk(data) if not nodes.inputs(node)]
        lengths = [max(int(node.cardinality()), 0) for node in sources]
        samples = [_sample(tensor) for node in sources for tensor in nodes.source_tensors(node)]
    else:
        lengths = _lengths_of(data) if examples is None else [examples]
    return Outline(sum(lengths) % 2**63, stable_hash([lengths, samples]))


def _lengths_of(data: Any) -> list[int]:
    if isinstance(data, keras.utils.PyDataset):
        return [data.num_batches or 0]
    # A generator, or the dataset of a torch `DataLoader`, need not have a length.
    with contextlib.suppress(TypeError):
        if grain_datasets.is_grain(data):
            return grain_datasets.source_lengths(data)
        return [len(getattr(data, "dataset", data))]
    return []


def _sample(tensor: tf.Tensor) -> list:
    """Leaves out directories and floating-point values, which may differ between hosts."""
    if not (tensor.dtype == tf.string or tensor.dtype.is_integer):
        return []
    with tf.init_scope(), tf.device("/CPU:0"):
        flat = tf.reshape(tensor, [-1])
        values = flat[:: len(flat) // _SAMPLED_VALUES + 1].numpy().tolist()
    return [value.rpartition(b"/")[2] for value in values] if tensor.dtype == tf.string else values
