"""Learning rates that callbacks set after a batch."""

import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist
from tf_syncdist.step.runtime.step_reports import StepReports
from tf_syncdist.tf_internals.variables import learning_rates
from tf_syncdist.worker.learning_rates import CommonRates


@pytest.fixture
def strategy(monkeypatch: pytest.MonkeyPatch) -> tf_syncdist.SyncReplicasStrategy:
    monkeypatch.delenv("TF_CONFIG", raising=False)
    return tf_syncdist.SyncReplicasStrategy()


def test_a_worker_says_only_what_was_set_within_an_epoch(
    strategy: tf_syncdist.SyncReplicasStrategy,
) -> None:
    with strategy.scope():
        rate = tf.Variable(1.0)
    state = types.SimpleNamespace(is_due=lambda kind, fit, step: fit == 2 and step >= 6)
    session = types.SimpleNamespace(job_state=state)
    controller, said = types.SimpleNamespace(run=0, reports=StepReports()), []
    agreed: list[tuple[int, bool]] = []
    rates = CommonRates(
        session, controller, lambda _, compares: agreed.append((controller.run, compares))
    )
    for fit, epoch in ((1, 0), (1, 1), (2, 0), (2, 1)):
        rate.assign(1 / (1 + epoch))  # As LearningRateScheduler does.
        rates.begin_epoch(fit, [rate])
        for batch in range(2):
            controller.run += 1
            if fit == 1 and batch == 1:
                rate.assign(0.25)
            rates.after_batch()
            said.append(controller.reports.missed(0).rates)
    assert said == [0, said[1], 0, said[1], 0, 0, 0, 0]
    assert said[1]
    # In each epoch once, all other variables are compared, too.
    assert agreed == [(6, True), (7, True), (8, False)]


def test_what_a_program_assigns_is_counted_and_what_training_does_is_not(
    strategy: tf_syncdist.SyncReplicasStrategy,
) -> None:
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.5)), "mse")
    # Keras gives the outer optimizer a rate that nothing uses.
    *_, rate = learning_rates(model)
    before = rate.assigned
    model.fit(np.ones((4, 1)), np.ones((4, 1)), batch_size=2, verbose=0)
    assert rate.assigned == before
    model.optimizer.learning_rate = 0.25
    model.optimizer.inner_optimizer.learning_rate.assign(0.125)
    assert (rate.assigned, float(rate)) == (before + 2, 0.125)
    model.compile(keras.optimizers.SGD(keras.optimizers.schedules.ExponentialDecay(0.1, 9, 0.5)))
    assert learning_rates(model) == []
