"""The models and their synthetic data. The caller passes in Keras 3 or legacy Keras."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np


@dataclasses.dataclass(frozen=True)
class Workload:
    """The work of one turn.

    Attributes:
        label: The name in tables and plots.
        architecture: "tabular", "mlp", "cnn", "transformer" or "recommender".
        batch_size: The global batch size.
        steps: The number of timed steps.
        optimizer: The name of a Keras optimizer.
        table_rows: The size of the embedding table, if the model has one.
        predicts: Whether to time `predict` instead of `fit`.
    """

    label: str
    architecture: str
    batch_size: int
    steps: int
    optimizer: str = "adam"
    table_rows: int = 0
    predicts: bool = False


MODELS = {
    "tabular": Workload("tabular", "tabular", 512, steps=40),
    "mlp": Workload("MLP", "mlp", 256, steps=8),
    "cnn": Workload("CNN", "cnn", 64, steps=5),
    "transformer": Workload("transformer", "transformer", 32, steps=2, table_rows=8000),
    "cnn_predict": Workload("CNN, predict", "cnn", 64, steps=64, predicts=True),
}
_INPUT_SHAPES = {
    "tabular": (100,),
    "mlp": (784,),
    "cnn": (32, 32, 3),
    "transformer": (32,),
    "recommender": (8,),
}
_HIDDEN_UNITS = {"tabular": (256, 256), "mlp": (1024, 1024), "recommender": (128,)}


def examples(workload: Workload, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns random inputs and binary labels, identical on all workers."""
    generator = np.random.default_rng(0)
    shape = (count, *_INPUT_SHAPES[workload.architecture])
    labels = generator.integers(2, size=(count, 1)).astype(np.float32)
    if workload.table_rows:
        return generator.integers(workload.table_rows, size=shape, dtype=np.int32), labels
    return generator.random(shape, np.float32), labels


def build(keras: Any, workload: Workload, use_xla: bool) -> Any:
    """Returns a compiled binary classifier."""
    dtype = "int32" if workload.table_rows else "float32"
    inputs = keras.Input(_INPUT_SHAPES[workload.architecture], dtype=dtype)
    features = _features(keras.layers, workload, inputs)
    for units in _HIDDEN_UNITS.get(workload.architecture, ()):
        features = keras.layers.Dense(units, "relu")(features)
    model = keras.Model(inputs, keras.layers.Dense(1)(features))
    # Otherwise each backend keeps its default; JAX compiles by default.
    options = {"jit_compile": True} if use_xla else {}
    model.compile(workload.optimizer, keras.losses.BinaryCrossentropy(from_logits=True), **options)
    return model


def _features(layers: Any, workload: Workload, x: Any) -> Any:
    if workload.architecture == "cnn":
        for _ in range(3):
            x = layers.Conv2D(32, 3, activation="relu")(x)
        return layers.Flatten()(x)
    if workload.architecture == "transformer":
        x = layers.Embedding(workload.table_rows, 256)(x)
        for _ in range(4):
            x = _encoder_block(layers, x)
        return layers.GlobalAveragePooling1D()(x)
    if workload.architecture == "recommender":
        return layers.Flatten()(layers.Embedding(workload.table_rows, 32)(x))
    return x


def _encoder_block(layers: Any, x: Any) -> Any:
    attended = layers.MultiHeadAttention(num_heads=4, key_dim=64)(x, x)
    x = layers.LayerNormalization()(x + attended)
    expanded = layers.Dense(1024, "relu")(x)
    return layers.LayerNormalization()(x + layers.Dense(256)(expanded))
