"""The Keras models of `benchmarks.gpu`, their random input, and a timer for their steps."""

import time

import keras
import numpy as np
import tensorflow as tf
from keras import layers

from benchmarks.gpu.settings import CASES, UNTIMED_STEPS

_CLASSES = 10


def _resnet50() -> keras.Model:
    inputs = keras.Input((224, 224, 3), dtype="uint8")
    body = keras.applications.ResNet50(weights=None, classifier_activation=None)
    return keras.Model(inputs, body(layers.Rescaling(1 / 255)(inputs)))


def _bert() -> keras.Model:
    """The sizes of BERT-base, for 128 tokens."""
    inputs = keras.Input((128,), dtype="int32")
    hidden = layers.LayerNormalization()(layers.Embedding(30522, 768)(inputs))
    for _ in range(12):
        attended = layers.MultiHeadAttention(12, 64)(hidden, hidden)
        hidden = layers.LayerNormalization()(hidden + attended)
        expanded = layers.Dense(3072, "gelu")(hidden)
        hidden = layers.LayerNormalization()(hidden + layers.Dense(768)(expanded))
    return keras.Model(inputs, layers.Dense(_CLASSES)(layers.GlobalAveragePooling1D()(hidden)))


def _convnet() -> keras.Model:
    hidden = inputs = keras.Input((28, 28, 1))
    for filters in (32, 64):
        hidden = layers.MaxPooling2D()(layers.Conv2D(filters, 3, activation="relu")(hidden))
    hidden = layers.Dense(128, "relu")(layers.Flatten()(hidden))
    return keras.Model(inputs, layers.Dense(_CLASSES)(hidden))


def _resnet32() -> keras.Model:
    """The model of the Crossbow paper whose small batches leave a GPU mostly idle."""
    hidden = layers.Conv2D(16, 3, padding="same")(inputs := keras.Input((32, 32, 3)))
    for filters, strides in [(16, 1)] * 5 + [(32, 2)] + [(32, 1)] * 4 + [(64, 2)] + [(64, 1)] * 4:
        branch = layers.BatchNormalization()(layers.Conv2D(filters, 3, strides, "same")(hidden))
        branch = layers.Conv2D(filters, 3, padding="same")(layers.ReLU()(branch))
        shortcut = hidden if strides == 1 else layers.Conv2D(filters, 1, strides)(hidden)
        hidden = layers.ReLU()(layers.BatchNormalization()(branch) + shortcut)
    return keras.Model(inputs, layers.Dense(_CLASSES)(layers.GlobalAveragePooling2D()(hidden)))


_BUILDERS = {"resnet50": _resnet50, "bert": _bert, "convnet": _convnet, "resnet32": _resnet32}


def build(name: str, strategy: tf.distribute.Strategy, jit_compile: object = "auto") -> keras.Model:
    """Returns a compiled model."""
    keras.mixed_precision.set_global_policy("mixed_bfloat16" if CASES[name].is_mixed else "float32")
    with strategy.scope():
        model = _BUILDERS[name]()
        uses_sgd = name.startswith("resnet")
        optimizer = keras.optimizers.SGD(1e-3, 0.9) if uses_sgd else keras.optimizers.AdamW(2e-5)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(optimizer, loss, metrics=["accuracy"], jit_compile=jit_compile)
    return model


def batches(model: keras.Model, size: int) -> tf.data.Dataset:
    """Returns an endless dataset that takes almost no time to read."""
    random, dtype = np.random.default_rng(0), model.inputs[0].dtype
    x = random.integers(30000 if dtype == "int32" else 2, size=(size, *model.input_shape[1:]))
    if dtype != "int32":
        # A repeated batch with different parts would look like sorted data to batch normalization.
        x[:] = x[0]
    y = random.integers(_CLASSES, size=size, dtype=np.int32)
    return tf.data.Dataset.from_tensors((x.astype(dtype), y)).repeat().prefetch(2)


class StepTimer(keras.callbacks.Callback):
    """Times the steps of an epoch, without its end. It reads no logs, which would stall a GPU.

    Attributes:
        steps_per_epoch: The argument for `fit`.
        seconds: The mean time of a step in the last epoch.
    """

    def __init__(self, steps: int) -> None:
        super().__init__()
        self.steps_per_epoch, self.seconds = UNTIMED_STEPS + steps + 1, 0.0
        self._steps, self._began = steps, 0.0

    def on_train_batch_begin(self, batch: int, logs: object = None) -> None:
        if batch in (UNTIMED_STEPS, UNTIMED_STEPS + self._steps):
            tf.test.experimental.sync_devices()
            now = time.perf_counter()
            self.seconds, self._began = (now - self._began) / self._steps, now
