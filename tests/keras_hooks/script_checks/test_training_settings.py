"""What two workers would train otherwise is found and named; what is each worker's own is not."""

from typing import Any

import keras
import numpy as np
import pytest

from tf_syncdist.keras_hooks.script_checks.training_settings import (
    first_difference,
    of_arrays,
    packed,
    settings_of,
)


class Scaled(keras.losses.Loss):
    """A loss of a program's own that cannot be described."""

    def __init__(self, scale: object) -> None:
        super().__init__()
        self.scale = scale

    def get_config(self) -> dict:
        raise NotImplementedError


def _settings(
    activation: Any = "relu",
    rate: float = 0.5,
    optimizer: Any = None,
    loss: Any = "mse",
    steps: int = 1,
    extra: tuple = (),
    **fit: Any,
) -> dict[str, Any]:
    layers = [
        keras.layers.Dense(8, activation),
        keras.layers.Dropout(rate),
        *extra,
    ]
    model = keras.Sequential([keras.Input((4,)), keras.Sequential(layers), keras.layers.Dense(1)])
    model.compile(optimizer or keras.optimizers.SGD(0.1), loss, steps_per_execution=steps)
    return settings_of(model, **fit)


SGD, schedules = keras.optimizers.SGD, keras.optimizers.schedules


@pytest.mark.parametrize(
    "others, said",
    [
        ({"activation": "tanh"}, "dense.activation is relu on worker 0 and tanh on worker 1"),
        ({"rate": 0.1}, "dropout.rate is 0.5 on worker 0 and 0.1 on worker 1"),
        ({"optimizer": SGD(0.1, momentum=0.9)}, "optimizer.momentum is 0 on worker 0 and 0.9"),
        ({"optimizer": SGD(0.2)}, "optimizer.learning_rate is 0.1 on worker 0 and 0.2"),
        ({"optimizer": "adam"}, "optimizer.class_name is SGD on worker 0 and Adam on worker 1"),
        ({"optimizer": SGD(schedules.CosineDecay(0.1, 9))}, "optimizer.learning_rate"),
        ({"loss": "mae"}, "loss is mse on worker 0 and mae on worker 1"),
        ({"loss": keras.losses.Huber()}, "loss"),
        ({"loss": {"dense": "mae"}}, "loss"),
        ({"steps": 4}, "steps_per_execution is 1 on worker 0 and 4 on worker 1"),
        ({"extra": (keras.layers.GaussianNoise(0.1),)}, "gaussian_noise"),
        ({"batch_size": 8}, "fit.batch_size is (nothing) on worker 0 and 8 on worker 1"),
        ({"note": "x" * 99}, "fit.note differs between worker 1 and worker 0"),
    ],
)
def test_a_difference_is_named(others: dict, said: str) -> None:
    found = first_difference(packed(_settings()), _settings(**others), worker=1)
    assert found.startswith(said)


def _with_steps() -> keras.Optimizer:
    optimizer = SGD(0.001)
    optimizer.iterations.assign(5)
    return optimizer


@pytest.mark.parametrize(
    "one, other",
    [
        ({}, {}),
        ({"activation": lambda x: x * 2}, {"activation": lambda x: x * 2}),
        ({"loss": Scaled(object())}, {"loss": Scaled(object())}),
        ({"loss": lambda y, p: p - y}, {"loss": lambda y, p: p - y}),
        # Worker 0 has loaded a file: its variables are for all.
        ({"optimizer": _with_steps()}, {}),
        (
            {"extra": (keras.layers.Dense(2, kernel_initializer="zeros"),)},
            {"extra": (keras.layers.Dense(2, kernel_initializer="ones"),)},
        ),
        (
            {"extra": (keras.layers.Dropout(0.1, seed=1),)},
            {"extra": (keras.layers.Dropout(0.1, seed=2),)},
        ),
        (
            {"extra": (keras.layers.Lambda(lambda x: x + 1),)},
            {"extra": (keras.layers.Lambda(lambda x: x + 1),)},
        ),
        ({"folder": "/data/of/this/machine"}, {"folder": "/data/of/another"}),
        ({"weights": {"a": 1, "b": 2}}, {"weights": {"b": 2, "a": 1}}),
    ],
)
def test_what_is_a_workers_own_is_not_compared(one: dict, other: dict) -> None:
    of_chief = _settings(**one)
    # One has built other models before, so Keras counts from elsewhere.
    keras.layers.Dense(3)
    assert first_difference(packed(of_chief), _settings(**other), worker=1) == ""


def test_who_has_heard_nothing_compares_nothing() -> None:
    assert first_difference(b"", _settings(), worker=1) == ""
    assert first_difference(bytes([1, 2, 3]), _settings(), worker=1) == ""


def test_checksums_distinguish_labels_with_the_same_sum():
    def checksum(y):
        return of_arrays({"y": y}, compares=True)

    random = np.random.default_rng(0)
    soft, other_soft = random.dirichlet(np.ones(3), (2, 60))
    classes = np.arange(60) // 20
    assert checksum(soft) == checksum(soft.astype("float32"))
    assert checksum(soft) != checksum(other_soft)
    assert checksum(classes) != checksum(classes[::-1])
    assert checksum(np.eye(3)[classes]) != checksum(np.eye(3)[classes[::-1]])


def test_checksums_keep_the_names_and_values_that_checkpoints_store():
    assert of_arrays({"x": np.array([[1.0, -2.0], [np.nan, 4.0]])}, compares=True) == {
        "the sum of some rows of x": "7",
        "the weighted sum of some rows of x": "21",
    }
