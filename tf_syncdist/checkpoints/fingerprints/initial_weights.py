"""Summarizes a model's weights before training, and tells loaded ones from random ones."""

import random
from collections.abc import Sequence

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals import variables

# With an integer seed, these draw the same first numbers for any shape, up to their scale.
_REPEATABLE = (
    keras.initializers.VarianceScaling,
    keras.initializers.RandomUniform,
    keras.initializers.RandomNormal,
    keras.initializers.TruncatedNormal,
)
_MIN_VALUES, _MAX_VALUES = 8, 256
_MIN_CORRELATION = 0.99


def sum_and_norm(weight: keras.Variable) -> tuple[float, float]:
    if not keras.backend.is_float_dtype(weight.dtype):
        return 0.0, 0.0
    flat = _flat(weight)
    flat = flat if flat.dtype.itemsize >= 4 else flat.astype(np.float32)
    squares = np.einsum("i,i->", flat, flat, dtype=np.float64)
    return float(flat.sum(dtype=np.float64)), float(np.sqrt(squares))


def seeds(layers: Sequence[keras.Layer]) -> int:
    """Returns a hash that is equal in two runs only if their random weights are."""
    held = (v for layer in layers for v in vars(layer).values() if isinstance(v, keras.Initializer))
    drawn = [seed for one in held if isinstance(seed := getattr(one, "seed", None), int)]
    return stable_hash([random.getstate(), drawn])


def loaded(layers: Sequence[keras.Layer], weights: Sequence[keras.Variable]) -> list[int]:
    """Returns the indices of the weights that the script is known to have overwritten."""
    drawn, overwritten = set(), {}
    for layer in layers:
        for name in ("kernel", "embeddings"):
            initializer = vars(layer).get(f"{name}_initializer")
            own = [weight for weight in layer.weights if weight.name == name]
            if len(own) != 1 or not _can_repeat(layer, initializer, own[0]):
                continue
            start = _flat(own[0])[:_MAX_VALUES].astype(np.float64)
            if _is_drawn_by(initializer, start, own[0].dtype):
                drawn.add(start.tobytes())
            else:
                overwritten[id(own[0])] = start.tobytes()
    # A target network starts as a copy of a random one.
    found = {key for key, start in overwritten.items() if start not in drawn}
    return [index for index, weight in enumerate(weights) if id(weight) in found]


def _can_repeat(layer: keras.Layer, initializer: object, weight: keras.Variable) -> bool:
    is_builtin = all(type(one).__module__.startswith("keras.") for one in (layer, initializer))
    is_seeded = isinstance(initializer, _REPEATABLE) and isinstance(initializer.seed, int)
    is_float = keras.backend.is_float_dtype(weight.dtype)
    return is_builtin and is_seeded and is_float and np.prod(weight.shape) >= _MIN_VALUES


def _is_drawn_by(initializer: keras.Initializer, start: np.ndarray, dtype: str) -> bool:
    with tf.init_scope():
        expected = np.asarray(initializer((len(start),), dtype), np.float64)
    with np.errstate(all="ignore"):
        return bool(np.corrcoef(start, expected)[0, 1] > _MIN_CORRELATION)


def _flat(weight: keras.Variable) -> np.ndarray:
    return np.ravel(variables.read([weight.value])[0])
