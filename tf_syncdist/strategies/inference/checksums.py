"""Checksums of batches and models, with which workers compare them."""

import os
import zlib
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.hashing import stable_hash
from tf_syncdist.keras_hooks.script_checks import training_settings
from tf_syncdist.tf_internals import layer_adapter, variable_adapter

# Above this size, TensorFlow's faster hash makes up for the cost of calling an operation.
_SMALL_BYTES = 2**17


def checksum(values: Any) -> tuple[int, int]:
    """Returns a checksum over every value in a nest of tensors, and their size in bytes."""
    hashes: list[Any] = []
    size = 0
    for leaf in tf.nest.flatten(values, expand_composites=True):
        if leaf is None:
            continue
        if tf.is_tensor(leaf) and not leaf.dtype.is_numpy_compatible:
            # Opaque values cannot be compared, so they count as different.
            hashes.append(os.urandom(8))
            continue
        array = np.asarray(leaf)
        if array.dtype.kind in "OS":
            array = np.frombuffer(tf.io.serialize_tensor(leaf).numpy(), np.uint8)
        data = np.ravel(array).view(np.uint8)
        is_small = data.size <= _SMALL_BYTES
        digest = zlib.crc32(data.data) if is_small else tf.fingerprint(data[None]).numpy().tobytes()
        hashes.append((array.dtype.str, array.shape, digest))
        size += data.size
    return stable_hash(hashes), size


def model_checksum(model: keras.Model, evaluates: bool) -> int:
    """Returns a checksum of a model's weights, layers and, if it `evaluates`, losses."""
    return stable_hash(
        [
            [type(layer).__name__ for layer in layer_adapter.all_layers(model)],
            [checksum(variable_adapter.components(v.value)[0].read_value()) for v in model.weights],
            list(training_settings.of_inference(model, evaluates).values()),
        ]
    )
