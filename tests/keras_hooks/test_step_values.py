"""The Python values that a step reads can be set back for a trace."""

import types

import keras
import numpy as np

from tf_syncdist.keras_hooks import step_values

SCALE = 1.0
CONFIG = types.SimpleNamespace(margin=1.0, image_size=1)
WEIGHTS = np.ones(2)


class Penalty(keras.layers.Layer):
    def __init__(self):
        super().__init__()
        self.beta, self._gamma, self.terms = 1.0, 1.0, {"first": 1.0}

    def call(self, x):
        return x * self.beta * self._gamma * self.terms["first"] * SCALE * CONFIG.margin


def test_a_trace_sees_the_earlier_values(monkeypatch):
    factor = 1.0

    def loss(y, output):
        return output * factor * WEIGHTS[0]

    penalty, dense, dropout = Penalty(), keras.layers.Dense(1), keras.layers.Dropout(0.1)
    model = keras.Sequential([keras.Input((1,)), keras.Sequential([dense]), dropout, penalty])
    model.compile("sgd", loss)

    def current():
        product = float(loss(None, penalty.call(1.0)))
        return product, dropout.rate, len(model.trainable_weights), CONFIG.image_size

    before = step_values.read(model)
    assert current() == (1.0, 0.1, 2, 1)
    penalty.beta = penalty._gamma = penalty.terms["first"] = factor = 2.0
    dropout.rate, model.layers[0].trainable = 0.5, False
    monkeypatch.setitem(globals(), "SCALE", 2.0)
    monkeypatch.setitem(globals(), "WEIGHTS", WEIGHTS * 2)
    monkeypatch.setattr(CONFIG, "margin", 2.0)
    monkeypatch.setattr(CONFIG, "image_size", 2)
    with step_values.setting(model, before):
        # The input may read its own setting on another thread meanwhile.
        assert current() == (1.0, 0.1, 2, 2)
    assert current() == (2.0**7, 0.5, 0, 2)
