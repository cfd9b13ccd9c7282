"""Model averaging in one process: central model and learners follow the pure rule."""

import gc
import weakref
from typing import Any

import keras
import numpy as np
import pytest

from tf_syncdist import ModelAveragingStrategy
from tf_syncdist.mixing import averaging as averaging_rules
from tf_syncdist.worker import options

from . import averaging
from .averaging import BATCH, X, Y, check_follows, close, dense, fit, sgd

pytestmark = pytest.mark.timeout(240)


def adam() -> keras.optimizers.Optimizer:
    return keras.optimizers.Adam(0.01)


def dropping() -> keras.optimizers.Optimizer:
    schedule = keras.optimizers.schedules.PiecewiseConstantDecay([3], [0.02, 0.002])
    return keras.optimizers.SGD(schedule, momentum=0.9)


def accumulating() -> keras.optimizers.Optimizer:
    return keras.optimizers.SGD(0.02, gradient_accumulation_steps=2)


def scaled() -> keras.optimizers.Optimizer:
    return keras.optimizers.LossScaleOptimizer(sgd(), initial_scale=8.0)


@pytest.mark.parametrize(
    ("learners", "optimizer", "rule"),
    [
        (3, adam, {}),
        (3, sgd, {"period": 3}),
        (2, sgd, {"central_momentum": 0.0, "correction": 0.1}),
        (3, accumulating, {"central_momentum": 0.5}),
        (2, scaled, {"correction": 0.6}),
        (2, dropping, {}),
    ],
)
def test_learners_follow_the_rule(
    learners: int, optimizer: averaging.Optimizer, rule: dict[str, Any]
) -> None:
    strategy = ModelAveragingStrategy(learners, **rule)
    if "central_momentum" in rule:
        rule = {**rule, "momentum": rule["central_momentum"]}
        del rule["central_momentum"]
    model, reference = check_follows(strategy, lambda: dense(optimizer), **rule)
    counted = reference.models[0].optimizer.iterations.numpy()
    assert model.optimizer.iterations.numpy() == counted


@pytest.mark.parametrize(
    ("period", "outer", "rule"),
    [
        (3, (0.7, 0.9, True), averaging_rules.Rule(1 / 3, 0.9, 0.7, True, True, 3)),
        (2, (1.0, 0.0, False), averaging_rules.Rule(1 / 3, restarts=True, period=2)),
        (1, (0.5, 0.5, False), averaging_rules.Rule(1 / 3, 0.5, 0.5, False, True)),
    ],
)
def test_with_an_outer_optimizer_learners_go_on_from_the_central_model(
    period: int, outer: tuple[float, float, bool], rule: averaging_rules.Rule
) -> None:
    rate, momentum, nesterov = outer
    outer_optimizer = keras.optimizers.SGD(rate, momentum, nesterov=nesterov)
    strategy = ModelAveragingStrategy(3, period=period, outer_optimizer=outer_optimizer)
    model, reference = check_follows(strategy, lambda: dense(adam), rule=rule)
    # Eight steps: the last round is that of the end of the fit.
    assert strategy.report().own.mixed == -(-8 // period)
    assert strategy.distances() == [0.0] * 3


def test_a_long_period_has_an_outer_optimizer_unless_another_rule_is_given() -> None:
    def described(**given: Any) -> str:
        return ModelAveragingStrategy(2, **given)._described()

    assert "outer_optimizer=SGD(0.7, 0.9, True)" in described(period=10)
    for given in ({}, {"period": 9}, {"period": 100, "correction": 0.5}):
        assert "outer_optimizer" not in described(**given)
    assert "outer_optimizer" not in described(period=100, central_momentum=0.5)


def test_several_workers_cannot_average_too_rarely() -> None:
    assert options.runs_between(2**16) == 2**16 - 1
    with pytest.raises(ValueError, match=r"`period` can be at most 65536 .*period=65537"):
        options.runs_between(2**16 + 1)


def test_a_fit_shorter_than_a_period_trains() -> None:
    strategy = ModelAveragingStrategy(2, period=10**6)
    with strategy.scope():
        model = dense(sgd)
    before = model.get_weights()
    fit(model, X, Y, batch_size=BATCH)
    moved = [np.max(np.abs(a - b)) for a, b in zip(before, model.get_weights(), strict=True)]
    assert min(moved) > 0.01


def test_learners_start_again_where_a_callback_lowers_the_learning_rate() -> None:
    def lowered() -> keras.callbacks.Callback:
        return keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.02 / (1 + 4 * epoch))

    strategy = ModelAveragingStrategy(2, central_momentum=0.0)
    check_follows(strategy, lambda: dense(sgd), callbacks=[lowered], momentum=0.0)


@pytest.mark.parametrize("momentum", [0.9, 0.0])
def test_learners_go_back_to_a_central_model_that_has_no_momentum(momentum: float) -> None:
    strategy = ModelAveragingStrategy(3, central_momentum=momentum)
    with strategy.scope():
        model = dense(lambda: keras.optimizers.SGD(0.05))
    fit(model, X, Y, batch_size=BATCH)
    before = model.get_weights()
    assert min(strategy.distances()) > 1e-4
    # Without a learning rate nothing but the restart moves learners.
    model.optimizer.learning_rate = 0.0
    model.train_on_batch(X[:24], Y[:24])
    kernel = model.layers[0].noted[-1].kernel
    assert np.array_equal(kernel, before[0]) == (not momentum)
    if momentum:
        assert len(set(strategy.distances())) == 3
    else:
        assert strategy.distances() == [0.0] * 3
        for value, expected in zip(model.get_weights(), before, strict=True):
            np.testing.assert_array_equal(value, expected)


def test_several_steps_in_one_execution_are_as_many_runs() -> None:
    def build(**compiled: Any) -> keras.Model:
        return dense(sgd, **compiled)

    finals = []
    for steps in (1, 4):
        strategy = ModelAveragingStrategy(2)
        with strategy.scope():
            model = build(steps_per_execution=steps)
        fit(model, X, Y, batch_size=BATCH, epochs=2, shuffle=False)
        assert len(model.layers[0].noted) == 2 * 2 * 6
        finals.append(model.get_weights())
    for one, other in zip(*finals, strict=True):
        close(one, other)


@pytest.mark.parametrize("period", [1, 10])
def test_a_model_that_is_gone_leaves_nothing_behind(period: int) -> None:
    strategy = ModelAveragingStrategy(2, period=period)
    kernels = []
    for _ in range(3):
        with strategy.scope():
            model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(1)])
            model.compile("sgd", "mse")
        fit(model, X, Y, batch_size=BATCH)
        kernels.append(weakref.ref(model.layers[0].kernel))
        del model
        keras.backend.clear_session()
        gc.collect()
    assert [kernel() for kernel in kernels[:2]] == [None, None]
