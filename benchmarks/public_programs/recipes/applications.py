"""Programs that need no checkout."""

from __future__ import annotations

import keras

from benchmarks.public_programs.program import Category, Training
from benchmarks.public_programs.synthetic import (
    BATCH_SIZE,
    integers,
    normal,
    uniform,
)

category = Category("applications")


@category.add()
def perceptron() -> Training:
    model = keras.Sequential([keras.layers.Dense(8, "relu"), keras.layers.Dense(3, "softmax")])
    model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])
    return Training(model, {"x": normal(4), "y": integers(3)})


@category.add()
def resnet50() -> Training:
    """Shows the start-up time of a large model."""
    model = keras.applications.ResNet50(weights=None, input_shape=(32, 32, 3), classes=5)
    model.compile(keras.optimizers.SGD(1e-6), "sparse_categorical_crossentropy")
    images, labels = uniform(32, 32, 3, count=BATCH_SIZE), integers(5, count=BATCH_SIZE)
    return Training(model, {"x": images, "y": labels})
