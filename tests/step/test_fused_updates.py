"""Fused updates equal those of Keras, and are used only for Keras' own formulas."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist
from tf_syncdist.step import fused_updates, sparse_updates
from tf_syncdist.step.step_tracing import StepTracer

from ..multi_worker.harness import run_job
from ..multi_worker.programs.fused_updates import trained

pytestmark = pytest.mark.timeout(280)


class HalvedSGD(keras.optimizers.SGD):
    def update_step(self, gradient, variable, learning_rate):
        super().update_step(gradient / 2, variable, learning_rate)


def zeroed_adagrad(learning_rate):
    """Returns an Adagrad whose accumulators are smaller than it expects, as after a reset."""
    optimizer = keras.optimizers.Adagrad(learning_rate)
    build = optimizer.build

    def build_and_reset(variables):
        build(variables)
        with tf.init_scope():
            for variable in optimizer.variables[2:]:
                variable.assign(np.zeros(variable.shape))

    optimizer.build = build_and_reset
    return optimizer


def decays_first_kernel(learning_rate):
    schedule = keras.optimizers.schedules.CosineDecay(learning_rate, 8)
    optimizer = keras.optimizers.AdamW(schedule, weight_decay=5.0)
    build = optimizer.build

    def exclude_and_build(variables):
        optimizer.exclude_from_weight_decay(var_list=[variables[2]], var_names=["bias"])
        build(variables)

    optimizer.build = exclude_and_build
    return optimizer


CASES = [
    (keras.optimizers.Adam, {}, "Adam"),
    (keras.optimizers.Adam, {"gradient_accumulation_steps": 2, "clipnorm": 0.5}, "Adam"),
    (keras.optimizers.AdamW, {"weight_decay": 0.1, "use_ema": True}, "Adam"),
    (keras.optimizers.Adam, {"amsgrad": True}, None),
    (keras.optimizers.Nadam, {"weight_decay": 5.0}, None),
    (decays_first_kernel, {}, "Adam"),
    (keras.optimizers.SGD, {}, "GradientDescent"),
    (keras.optimizers.SGD, {"momentum": 0.9}, "KerasMomentum"),
    (keras.optimizers.SGD, {"momentum": 0.9, "nesterov": True}, "KerasMomentum"),
    (HalvedSGD, {}, None),
    (keras.optimizers.RMSprop, {}, "RMSProp"),
    (keras.optimizers.RMSprop, {"momentum": 0.5, "centered": True}, "CenteredRMSProp"),
    (keras.optimizers.Adagrad, {}, "AdagradV2"),
    (zeroed_adagrad, {}, "AdagradV2"),
    (keras.optimizers.Adagrad, {"initial_accumulator_value": 0.0}, None),
]


@pytest.mark.parametrize(("make", "options", "kernel"), CASES)
def test_weights_and_slots_end_as_in_plain_keras(monkeypatch, make, options, kernel):
    expected = trained(make, tf.distribute.get_strategy(), **options)
    emitted = []

    def record(name, emit, **inputs):
        emitted.append(name)
        return emit(**inputs)

    for name in {name for _, _, name in CASES if name}:
        recording = functools.partial(record, name, getattr(tf.raw_ops, f"ResourceApply{name}"))
        monkeypatch.setattr(tf.raw_ops, f"ResourceApply{name}", recording)
    monkeypatch.setattr(StepTracer, "all_reduces_gradients", True)
    found = trained(make, tf_syncdist.SyncReplicasStrategy(), **options)
    for value, wanted in zip(found, expected, strict=True):
        np.testing.assert_allclose(value, wanted, rtol=2e-4, atol=2e-6)
    # These kernels are used only for the one large variable of the four.
    count = 1 if kernel in ("RMSProp", "AdagradV2") else 4
    assert emitted == ([kernel] * count if kernel else [])


def test_a_step_is_known_to_use_the_moments(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that comes back copies the variables that its step uses, and no others."""
    monkeypatch.setattr(StepTracer, "all_reduces_gradients", True)
    strategy = tf_syncdist.SyncReplicasStrategy()
    with strategy.scope():
        kernel, optimizer = keras.Variable(np.ones((128, 128), "f4")), keras.optimizers.Adam()
        optimizer.build([kernel])
    step = tf.function(lambda: strategy.run(lambda: optimizer.apply([tf.ones((128, 128))])))
    graph = step.get_concrete_function().graph
    assert "ResourceApplyAdam" in str(graph.as_graph_def())
    assert sum(variable.shape == (128, 128) for variable in graph.variables) == 3


def test_a_worker_with_two_devices_ends_as_plain_keras(tmp_path) -> None:
    job = run_job("fused_updates.py", tmp_path, workers=0)
    assert job.common("replicas") == 2
    for name in ("Adam", "RMSprop", "Adagrad"):
        found, expected = job.common(name)
        np.testing.assert_allclose(found, expected, rtol=2e-4, atol=2e-6, err_msg=name)


@pytest.mark.parametrize(("version", "is_tested"), [("3.16.2", True), ("3.17.0", False)])
def test_an_untested_keras_keeps_its_own_formulas(monkeypatch, version, is_tested):
    optimizer, variable = keras.optimizers.SGD(), tf.Variable(tf.zeros([2**14]))
    monkeypatch.setattr(keras, "__version__", version)
    pairs = [(tf.ones_like(variable), variable)]
    remaining = fused_updates.update(tf.distribute.get_strategy(), optimizer, pairs, 0.5)
    assert (not remaining) == sparse_updates.supports(optimizer) == is_tested
