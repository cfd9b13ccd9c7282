"""Which losses keep their own denominator under a cutoff, and which ones warn."""

import keras
import pytest
import tensorflow as tf
from keras import layers, ops

import tf_syncdist
from tf_syncdist.loss_weighting import planning
from tf_syncdist.option_table import Trait
from tf_syncdist.step.step_capabilities import capabilities_of

IDS, LABELS = tf.TensorSpec((6, 5), tf.int32), tf.TensorSpec((6, 5, 1))
WEIGHTS = tf.TensorSpec((6, 5))


@pytest.fixture(scope="module")
def strategy():
    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False)
    yield strategy
    strategy.close()


@pytest.fixture
def analyze(strategy, monkeypatch):
    """Returns a function that plans a step under a cutoff, and also returns the warnings."""
    tracer = strategy.extended.tracer
    monkeypatch.setattr(tracer, "capabilities", capabilities_of(frozenset({Trait.CUTOFF})))
    monkeypatch.setattr(planning._Planner, "_may_all_reduce", False)

    def plan(build=keras.Model, loss="mse", batch=(IDS, LABELS), head=None, **options):
        warnings = []
        monkeypatch.setattr(tracer, "say", warnings.append)
        with strategy.scope():
            ids = keras.Input((5,), dtype="int32")
            features = layers.Embedding(4, 2, mask_zero=True, embeddings_regularizer="l2")(ids)
            model = build(ids, (head or layers.Dense(1))(features))
            model.compile(keras.optimizers.SGD(**options), loss)
            model.make_train_function()
        with tf.Graph().as_default():
            planned = planning.plan_of(tracer, model, "train", model.train_step, batch, 2, 12)
        assert planned.is_analyzed, planned.doubt
        return planned.plan, [*warnings, *filter(None, [planned.doubt])]

    return plan


def own_step(loss, change=lambda gradients, errors: gradients, log=lambda value: value):
    class Model(keras.Model):
        def train_step(self, data):
            ids, labels = data
            with tf.GradientTape() as tape:
                errors = tf.square(self(ids) - labels)[..., 0]
                value = loss(errors, tf.cast(ids > 0, tf.float32), tf.add_n(self.losses))
            gradients = change(tape.gradient(value, self.trainable_variables), errors)
            self.optimizer.apply(gradients, self.trainable_variables)
            return {"loss": log(value)}

    return {"build": Model}


def mean(errors, mask, penalty=0.0):
    return tf.reduce_sum(errors * mask) / tf.reduce_sum(mask) + penalty


@tf.custom_gradient
def clipped_backward(x):
    return tf.identity(x), lambda upstream: tf.clip_by_value(upstream, -0.1, 0.1)


def two_heads(features):
    return [layers.Dense(1)(features), layers.Dense(1)(features)]


class Gate(layers.Layer):
    def __init__(self):
        super().__init__()
        self.supports_masking = True

    def call(self, x):
        return ops.silu(x)


def with_activity(features):
    return layers.Dense(1, activity_regularizer="l2")(features)


EXACT = {
    "keras": {},
    "custom_layer": {"head": lambda features: layers.Dense(1)(Gate()(features))},
    "sample_weights": {"batch": (IDS, LABELS, WEIGHTS)},
    "mean_with_sample_weight": {
        "loss": keras.losses.MeanSquaredError("mean_with_sample_weight"),
        "batch": (IDS, LABELS, WEIGHTS),
    },
    "two_outputs": {"head": two_heads, "loss": ["mse", "mae"], "batch": (IDS, (LABELS, LABELS))},
    "own": own_step(lambda e, m, penalty: 0.5 * mean(e, m, penalty)),
    "where": own_step(lambda e, m, _: ops.sum(ops.where(ops.cast(m, "bool"), e, 0.0)) / ops.sum(m)),
    "clipped": own_step(mean, lambda gradients, _: tf.clip_by_global_norm(gradients, 1.0)[0]),
}
INEXACT = {
    "accumulation": {"gradient_accumulation_steps": 2},
    "activity_regularizer": {"head": with_activity},
    "mean_term": own_step(lambda e, m, _: mean(e, m) + tf.reduce_mean(e)),
    "two_masks": own_step(lambda e, m, _: mean(e, m) + mean(e, 1 - m)),
    "learned_mask": own_step(lambda e, m, _: mean(e, tf.sigmoid(e))),
    "unmasked_numerator": own_step(lambda e, m, _: tf.reduce_sum(e) / tf.reduce_sum(m)),
    "epsilon": own_step(lambda e, m, _: tf.reduce_sum(e * m) / (tf.reduce_sum(m) + 1e-7)),
    "batch_size": own_step(lambda e, m, _: tf.reduce_mean(e * m) / tf.reduce_sum(m)),
    "divided_twice": own_step(lambda e, m, _: mean(e, m) / tf.reduce_sum(m)),
    "divided_penalty": own_step(lambda e, m, penalty: mean(e, m) + penalty / tf.reduce_sum(m)),
    "root": own_step(lambda e, m, _: tf.sqrt(mean(e, m))),
    "square_of_rows": own_step(lambda e, m, _: tf.reduce_sum((e * m / tf.reduce_sum(m)) ** 2)),
    "custom_gradient": own_step(lambda e, m, _: mean(clipped_backward(e), m)),
    "gradient_of_examples": own_step(
        mean, lambda gradients, errors: [g + tf.reduce_mean(errors) for g in gradients]
    ),
}


@pytest.mark.parametrize("name", EXACT)
def test_a_masked_mean_weights_the_gradients_without_communication(analyze, name):
    plan, warnings = analyze(**EXACT[name])
    assert plan.has_denominator and plan.weighted_logs and not warnings
    assert plan.all_reduces_in_step == (name == "clipped")


@pytest.mark.parametrize("name", INEXACT)
def test_any_other_loss_keeps_its_doubt(analyze, name):
    plan, warnings = analyze(**INEXACT[name])
    assert not plan.has_denominator
    assert any("needs an all-reduce over the global batch" in text for text in warnings)


def test_the_doubt_names_what_a_masked_mean_must_not_have(analyze):
    for name in ("epsilon", "custom_gradient"):
        _, warnings = analyze(**INEXACT[name])
        assert any(name in text and '"Masking"' in text for text in warnings), warnings


def test_a_nonlinear_log_of_a_masked_mean_is_the_only_doubt(analyze):
    plan, (warning,) = analyze(**own_step(mean, log=tf.exp))
    assert plan.has_denominator and warning.startswith("in a log, ")
