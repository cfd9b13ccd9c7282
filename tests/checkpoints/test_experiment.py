"""A call continues an unfinished training unless its steps would differ."""

import time

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.checkpoints import state_tree
from tf_syncdist.checkpoints.fingerprints import call_fingerprint
from tf_syncdist.checkpoints.fingerprints.call_fingerprint import CallInputs
from tf_syncdist.checkpoints.run_fingerprint import RunFingerprint
from tf_syncdist.checkpoints.script_backups import ScriptBackups
from tf_syncdist.data.batches.example_hashes import sketch_of_tables
from tf_syncdist.data.call_input import loop_inputs

X = np.random.default_rng(0).normal(size=(400, 4)).astype("float32")
callbacks, optimizers, schedules = keras.callbacks, keras.optimizers, keras.optimizers.schedules


@pytest.fixture(autouse=True)
def _no_earlier_calls(monkeypatch):
    monkeypatch.setattr(call_fingerprint, "_changed_by_training", set())
    monkeypatch.setattr(call_fingerprint, "script_backups", ScriptBackups())
    monkeypatch.setattr(call_fingerprint, "_other_seeds", dict)


def call(optimizer="sgd", loss="mse", metrics=None, callbacks=(), replicas=1, **arguments):
    dense = keras.layers.Dense(1, arguments.pop("activation", None), kernel_initializer="ones")
    model = keras.Sequential([keras.Input((4,)), dense])
    model.compile(optimizer, loss, metrics=metrics)
    x = arguments.setdefault("x", X[:300])
    sketch = loop_inputs(x).sketch if isinstance(x, tf.data.Dataset) else sketch_of_tables([[x]])
    return CallInputs([model], arguments, callbacks, replicas=replicas, sketch=sketch)


def conflicts(first, second, is_edited=False, is_random=False):
    stored = RunFingerprint.parse(state_tree.from_bytes(state_tree.to_bytes(first.fingerprint())))
    own = second.fingerprint()
    own = own._replace(experiment=own.experiment._replace(is_random=is_random))
    return own._replace(sources={"the script": is_edited}).conflicts(
        stored._replace(sources={"the script": False})
    )


class Warmup(schedules.LearningRateSchedule):
    def __init__(self, steps):
        self.steps = steps

    def __call__(self, step):
        return tf.cast(step, "float32") / self.steps


class Ramp(callbacks.Callback):
    def __init__(self, peak):
        super().__init__()
        self.peak, self.began = peak, time.perf_counter()

    def on_epoch_end(self, epoch, logs=None):
        self.model.optimizer.learning_rate = self.peak * epoch
        logs["seconds"] = time.perf_counter() - self.began


class PrintsRate(callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        print(self.model.optimizer.learning_rate)


def pipeline(x, scale=1.0):
    return tf.data.Dataset.from_tensor_slices(x).map(lambda row: row * scale).batch(10)


def files(folder, count=40):
    return tf.data.TFRecordDataset([f"{folder}/{index}.tfrecord" for index in range(count)])


OTHER_EXPERIMENTS = {
    "the learning rate": lambda n: call(optimizers.SGD(0.1 * n)),
    "the learning rate schedule": lambda n: call(optimizers.SGD(schedules.CosineDecay(n, 9))),
    "the value of `steps` in `Warmup`": lambda n: call(optimizers.SGD(Warmup(n))),
    "the optimizer": lambda n: call(optimizers.Adam(Warmup(1), beta_1=0.4 * n)),
    "the loss": lambda n: call(loss=keras.losses.Huber(0.5 * n)),
    "the layers": lambda n: call(activation=["relu", "tanh"][n - 1]),
    "the value of `peak` in `Ramp`": lambda n: call(callbacks=[Ramp(n)]),
    "the callbacks that change training": lambda n: call(
        callbacks=[callbacks.ReduceLROnPlateau()] * (n - 1)
    ),
    "the argument `batch_size`": lambda n: call(batch_size=n),
}


@pytest.mark.parametrize("name", OTHER_EXPERIMENTS)
def test_another_setting_is_named_even_if_the_script_is_unchanged_and_random(name):
    create = OTHER_EXPERIMENTS[name]
    assert conflicts(create(2), create(2), is_edited=True) == []
    assert name in conflicts(create(1), create(2), is_random=True)


def test_what_cannot_change_the_steps_is_no_conflict():
    reporters = [PrintsRate(), callbacks.EarlyStopping(), callbacks.ModelCheckpoint("a.keras")]
    edited = call(metrics=["mae"], callbacks=reporters, epochs=9, validation_data=X, verbose=2)
    assert conflicts(call(), edited, is_edited=True) == []


CORRECTED = np.concatenate([X[:299], X[:1]])
# The data of two runs, and whether it is the same experiment if the script is unchanged, if it is
# unchanged and random, and if it is edited and random.
DATA = {
    "other values": (X[:300], 2 * X[:300], (False, True, False)),
    "one corrected example": (X[:300], CORRECTED, (False, True, True)),
    "other split": (X[:300], X[100:], (False, True, True)),
    "other order": (X[:300], X[299::-1], (True, True, True)),
    "added examples": (X[:300], X, (True, True, False)),
    "removed examples": (X, X[:300], (False, True, False)),
    "other rounding": (X[:300], np.nextafter(X[:300], 9), (True, True, False)),
    "other function": (lambda: pipeline(X), lambda: pipeline(X, 2.0), (False, True, False)),
    "added files": (lambda: files("a"), lambda: files("a", 50), (True, True, False)),
    "other folder": (lambda: files("v1"), lambda: files("v2"), (False, True, False)),
    "temporary folder": (
        lambda: files("/x/tmpa1b2c3d4"),
        lambda: files("/x/tmp4d3c2b1a"),
        (True, True, False),
    ),
}


@pytest.mark.parametrize("name", DATA)
def test_other_data_is_a_conflict_unless_the_script_explains_it(name):
    *data, expected = DATA[name]
    first, second = (call(x=x() if callable(x) else x) for x in data)
    cases = [(False, False), (False, True), (True, True)]
    assert tuple(not conflicts(first, second, *case) for case in cases) == expected
    assert conflicts(first, second, is_edited=True) == ["the training data"]


def test_the_batch_size_may_follow_the_number_of_replicas():
    assert conflicts(call(batch_size=8), call(batch_size=16, replicas=2)) == []


def test_the_step_of_a_custom_loop_is_part_of_the_experiment():
    def loop(factor):
        def replica_step(x):
            with tf.GradientTape():
                return factor * x

        step = tf.function(lambda x: replica_step(x))
        return CallInputs([], {"x": X}, is_loop=bool(step)).fingerprint().experiment

    assert not loop(1).changes(loop(1)) and loop(1).changes(loop(2))


def test_tuning_a_pipeline_is_no_conflict():
    rows = tf.data.Dataset.from_tensor_slices(X)
    tuned = rows.map(lambda row: row * 2, tf.data.AUTOTUNE).batch(10, num_parallel_calls=2)
    plain = rows.map(lambda row: row * 2).batch(10)
    assert conflicts(call(x=plain), call(x=tuned.prefetch(2)), is_edited=True) == []


@pytest.mark.parametrize("is_in_model", [True, False])
def test_another_vocabulary_is_a_conflict_even_for_an_unchanged_random_script(is_in_model):
    def adapted(*texts):
        words = keras.layers.TextVectorization(output_sequence_length=2)
        words.adapt([*texts])
        data = tf.data.Dataset.from_tensor_slices([*texts]).batch(2)
        model = keras.Sequential([words] * is_in_model + [keras.layers.Embedding(4, 1)])
        return CallInputs([model], {"x": data if is_in_model else data.map(words)})

    assert conflicts(adapted("a b", "a"), adapted("a", "a b"), is_random=True) == []
    assert conflicts(adapted("a b", "a"), adapted("a b", "b"), is_random=True) == ["a vocabulary"]


class NamedRamp(Ramp):
    def __init__(self, label):
        super().__init__(1.0)
        self.label = label

    def on_epoch_begin(self, epoch, logs=None):
        print(self.label)


def test_the_name_of_a_run_is_no_setting():
    def labelled(label):
        return call(callbacks=[NamedRamp(label)])

    for label in (time.strftime("run-%H%M%S"), "run_3fa2b1"):
        assert conflicts(labelled("earlier"), labelled(label)) == []
    assert conflicts(labelled("decade"), labelled("steps_999999"))
