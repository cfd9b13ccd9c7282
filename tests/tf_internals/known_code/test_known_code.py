"""Shortcuts admit Keras' own code, and nothing that a script has added to it."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops, optimizers

from tf_syncdist.loss_weighting import builtin_layers
from tf_syncdist.tf_internals.known_code import keras_code, stock_optimizers, stock_steps


def model_with(middle=lambda x: x, optimizer="adam", loss="mse", kind=keras.Model, **options):
    inputs = keras.Input((4, 3))
    model = kind(inputs, layers.Dense(1)(middle(inputs)))
    model.compile(optimizer, loss, **options)
    return model


def subclass(base, **methods):
    return type("Subclass", (base,), methods | {"__module__": __name__})


def assigned(owner, name, value):
    setattr(owner, name, value)
    return owner


def custom(*values):
    return values[-1]


class Regularizer(keras.Regularizer):
    __call__ = custom


class Constraint(keras.constraints.Constraint):
    __call__ = custom


@pytest.mark.parametrize("module", [layers, optimizers, keras.losses, keras.metrics])
def test_no_class_of_keras_counts_as_modified(module):
    bases = (keras.Layer, keras.Optimizer, keras.Loss, keras.Metric)
    classes = [k for k in vars(module).values() if isinstance(k, type) and issubclass(k, bases)]
    overridden = {kind.__name__: keras_code.overridden_in_class(kind) for kind in classes}
    assert not {name: methods for name, methods in overridden.items() if methods}


STOCK_STEPS = {
    "attention": lambda: model_with(lambda x: (x + layers.MultiHeadAttention(1, 2)(x, x))[:, 0]),
    "recurrent": lambda: model_with(layers.Bidirectional(layers.LSTM(2, dropout=0.1))),
    "nested": lambda: model_with(keras.Sequential([layers.Conv1D(2, 1, kernel_regularizer="l2")])),
    "normalized": lambda: model_with(layers.Normalization(mean=1, variance=2)),
    "objects": lambda: model_with(loss=keras.losses.Huber(), metrics=["mae", keras.metrics.AUC()]),
    "schedule": lambda: model_with(
        optimizer=optimizers.SGD(optimizers.schedules.CosineDecay(1, 9))
    ),
    "scaled": lambda: model_with(optimizer=optimizers.LossScaleOptimizer(optimizers.SGD())),
}
CUSTOM_STEPS = {
    "model": lambda: model_with(kind=subclass(keras.Model)),
    "layer": lambda: model_with(subclass(layers.Dense)(2)),
    "lambda": lambda: model_with(keras.Sequential([layers.Lambda(lambda x: x)])),
    "operation": lambda: model_with(subclass(keras.Operation, call=custom)()),
    "activation": lambda: model_with(layers.LSTM(2, recurrent_activation=custom)),
    "disguised": lambda: model_with(layers.Dense(2, functools.wraps(ops.relu)(lambda x: x))),
    "regularizer": lambda: model_with(layers.Dense(2, kernel_regularizer=Regularizer())),
    "constraint": lambda: model_with(layers.Dense(2, bias_constraint=Constraint())),
    "assigned_method": lambda: assigned(model_with(), "compute_loss", custom),
    "loss": lambda: model_with(loss=[custom]),
    "metric": lambda: model_with(metrics=[keras.metrics.MeanMetricWrapper(custom)]),
    "weighted_metric": lambda: model_with(weighted_metrics=[custom]),
    "optimizer": lambda: model_with(optimizer=subclass(optimizers.SGD)()),
    "rate": lambda: model_with(optimizer=optimizers.SGD(lambda: 0.1)),
}


@pytest.mark.parametrize("name", [*STOCK_STEPS, *CUSTOM_STEPS])
def test_a_step_is_stock_only_if_all_its_parts_are(name):
    assert stock_steps.is_stock_step((STOCK_STEPS | CUSTOM_STEPS)[name]()) == (name in STOCK_STEPS)


def test_a_patched_class_is_not_stock(monkeypatch):
    model = model_with()
    monkeypatch.setattr(optimizers.Adam, "update_step", custom)
    assert not stock_steps.is_stock_step(model)
    assert not stock_optimizers.is_stock(model.optimizer)


def test_settings_change_with_python_values_but_not_with_use():
    model, x = model_with(layers.Dropout(0.1)), np.zeros((2, 4, 3))
    model.train_on_batch(x, x[..., :1])
    settings = stock_steps.settings_of(model)
    model.evaluate(x, x[..., :1], verbose=0)
    model.optimizer.learning_rate = 0.5
    assert settings and stock_steps.settings_of(model) == settings
    for change in (
        (model.layers[1], "rate", 0.2),
        (model.optimizer, "beta_1", 0.5),
        (model.weights[0], "trainable", False),
    ):
        setattr(*change)
        before, settings = settings, stock_steps.settings_of(model)
        assert settings != before


def test_a_dimension_that_needs_the_batch_size_ends_the_trace():
    inputs = keras.Input((3,), batch_size=4)
    model = keras.Model(inputs, ops.reshape(inputs, (4, -1)))
    with stock_steps.requiring_static_dimensions():
        tf.function(model, autograph=False).get_concrete_function(tf.TensorSpec([4, 3]))
        with pytest.raises(stock_steps.StaticSizeNeededError):
            tf.function(model, autograph=False).get_concrete_function(tf.TensorSpec([None, 3]))


@pytest.mark.parametrize(
    ("create", "is_stock", "is_constant", "reads_local_gradients"),
    [
        (optimizers.AdamW, True, True, False),
        (lambda: optimizers.Adam(beta_1=tf.Variable(0.9)), True, False, False),
        (lambda: optimizers.Adam(beta_1=tf.constant(0.9)), False, False, False),
        (subclass(optimizers.Adam), False, False, False),
        (subclass(optimizers.Adam, update_step=custom), False, False, False),
        (subclass(subclass(optimizers.Adam, _clip_gradients=custom)), False, False, True),
        (lambda: assigned(optimizers.Adam(), "_backend_update_step", custom), False, False, True),
    ],
)
def test_optimizers_are_classified(create, is_stock, is_constant, reads_local_gradients):
    optimizer = create()
    assert stock_optimizers.is_stock(optimizer) == is_stock
    assert (stock_optimizers.stock_class(optimizer) is not None) == is_constant
    assert stock_optimizers.may_read_local_gradients(optimizer) == reads_local_gradients


def test_the_analysis_skips_no_layer_with_an_inherited_or_assigned_override():
    assert builtin_layers.is_builtin(subclass(layers.Conv1D)(1, 1))
    inherited = subclass(subclass(layers.Conv1D, convolution_op=custom))(1, 1)
    assert not builtin_layers.is_builtin(inherited)
    assert not builtin_layers.is_builtin(assigned(layers.Conv1D(1, 1), "convolution_op", custom))
