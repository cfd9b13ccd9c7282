"""Trains models whose result depends on statistics or norms of the whole batch."""

import beside_plain
import keras
import numpy as np
from beside_plain import STRATEGY, fit, scope
from keras import layers

RANDOM = np.random.default_rng(0)
# The last batch has two examples, so that one of three workers has none.
IMAGES = RANDOM.normal(100, 1, (18, 3, 3, 2)).astype("float32")
TOKENS = RANDOM.integers(0, 3, (18, 4), "int32")
Y = RANDOM.normal(size=(18, 1)).astype("float32")


def convolutional():
    """The input is far from zero, which a sum of squares in float32 would not survive."""
    first = [keras.Input((3, 3, 2)), layers.BatchNormalization(), layers.Conv2D(3, 2)]
    last = [layers.BatchNormalization(axis=1), layers.Flatten(), layers.Dense(1)]
    return keras.Sequential([*first, *last])


def masked(synchronized=False):
    first = [keras.Input((4,), dtype="int32"), layers.Embedding(4, 2, mask_zero=True)]
    norm = layers.BatchNormalization(synchronized=synchronized)
    return keras.Sequential([*first, norm, layers.GlobalAveragePooling1D(), layers.Dense(1)])


def frozen():
    model = convolutional()
    for layer in model.layers[:-1]:
        layer.trainable = False
    return model


def loaded():
    path = f"model-{STRATEGY.worker_index if STRATEGY else 0}.keras"
    convolutional().save(path)
    return keras.saving.load_model(path)


def train(build, x, **clipping):
    with scope():
        model = build()
        model.compile(keras.optimizers.SGD(0.01, **clipping), "mse")
    sites = []
    if STRATEGY:
        tracer = STRATEGY.extended.tracer
        on_traced = tracer.on_traced
        tracer.on_traced = lambda site: (sites.append(site), on_traced(site))
    result = fit(model, x, Y, batch_size=8)
    return result | {"all_reduces": [len(site.exchanges) for site in sites]}


beside_plain.main(
    {
        "loaded": lambda: train(loaded, IMAGES),
        "masked": lambda: train(masked, TOKENS + (np.arange(4) == 0)),
        "masked_synchronized": lambda: train(lambda: masked(True), TOKENS + (np.arange(4) == 0)),
        "few_examples": lambda: train(convolutional, IMAGES),
        "frozen_clipped": lambda: train(frozen, IMAGES - 100, global_clipnorm=0.1),
    }
)
