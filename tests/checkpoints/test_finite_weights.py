"""Which values keep a checkpoint from being written."""

import keras
import numpy as np
import pytest

from tf_syncdist.checkpoints.finite_weights import FiniteWeights


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize(
    ("name", "initial", "value", "expected"),
    [
        ("kernel", 0, 1, ""),
        ("kernel", 0, np.nan, "NaN"),
        ("kernel", 0, np.inf, "Inf"),
        ("kernel", -np.inf, -np.inf, ""),
        ("kernel", -np.inf, np.nan, "NaN"),
        ("velocity", 0, np.inf, ""),
        ("velocity", 0, np.nan, "NaN"),
        ("moving_mean", 0, np.nan, "NaN"),
        ("last_ratio", 0, np.nan, ""),
    ],
)
def test_damage(name, initial, value, expected, dtype):
    start = np.array([0, initial], "float32")
    variable = keras.Variable(start, dtype=dtype, trainable=name == "kernel", name=name)
    finite = FiniteWeights([variable], [variable] if name == "velocity" else [])
    variable.assign(np.array([0, value], "float32"))
    message = expected and f"{name!r} contains {expected}"
    assert finite.damage() == finite.damage([(name, variable.numpy())]) == message
