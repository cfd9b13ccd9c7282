"""The variables of an eager step are those that its code refers to, whatever else is alive."""

import functools
import types
import weakref

import keras
import pytest
import tensorflow as tf

from tf_syncdist.tf_internals.known_code.references import references_of

USED, OTHER = tf.Variable(0.0, name="used"), tf.Variable(0.0, name="other")
# An attribute of the same name must not be mistaken for this global variable.
weight = OTHER


class Base:
    def helper(self):
        return self.weight


class Trainer(Base):
    def __init__(self):
        self.weight, self.best = USED, OTHER

    def step(self):
        return self.helper()

    @tf.function
    def __call__(self):
        return self.current

    @property
    def current(self):
        return self.weight

    def keep_best(self):
        return self.best


class Scale(keras.layers.Layer):
    def call(self, x):
        return x * USED

    def unused(self):
        return OTHER


def closure(value):
    return lambda: value


def reading_weight(holder):
    return lambda: holder.weight


def expired_proxy():
    return weakref.proxy(Base())


STEPS = {
    "global": lambda: USED,
    "branch not taken": lambda x: [USED for _ in x] if x else None,
    "closure": closure({"pairs": [(USED, 1)]}),
    "default": lambda value=USED: value,
    "partial": functools.partial(print, value=USED),
    "inherited method": Trainer().step,
    "callable object": Trainer(),
    "namespace": reading_weight(types.SimpleNamespace(weight=USED, best=OTHER)),
    "tf.function": tf.function(lambda: USED),
    "concrete function": tf.function(lambda: USED + 1).get_concrete_function(),
    "layer": closure(Scale()),
    "loss": closure(keras.losses.MeanSquaredError.__base__(lambda y, outputs: USED)),
    "long list of variables": closure([USED] * 2000),
    "long list of data": closure([USED, [0, *[OTHER] * 2000]]),
    "expired proxy": closure([expired_proxy(), USED, expired_proxy()]),
}


@pytest.mark.parametrize("name", STEPS)
def test_only_the_variable_that_a_step_refers_to_is_found(name):
    assert [variable.name for variable in references_of(STEPS[name]).variables] == ["used:0"]


def test_a_model_has_its_optimizer_and_metrics_but_not_the_models_that_share_its_layers():
    inputs = keras.Input((2,))
    features = keras.layers.Dense(2)(inputs)
    model, other = (keras.Model(inputs, keras.layers.Dense(1)(features)) for _ in range(2))
    model.compile("adam", "mse")
    model.optimizer.build(model.weights)
    model.history = keras.callbacks.History()
    model.history.set_model(other)
    found = references_of(model.train_step)
    expected = (*model.weights, *model.optimizer.variables, *model.metrics_variables)
    assert set(map(id, found.variables)) == {id(variable.value) for variable in expected}
    assert found.optimizers == [model.optimizer]
