"""A call continues an unfinished training unless its steps would differ."""

import time
import uuid
from pathlib import Path

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.checkpoints import state_tree
from tf_syncdist.checkpoints.fingerprints import call_fingerprint
from tf_syncdist.checkpoints.fingerprints.call_fingerprint import CallInputs
from tf_syncdist.checkpoints.run_fingerprint import RunFingerprint
from tf_syncdist.checkpoints.script_backups import ScriptBackups

X = np.random.default_rng(0).normal(size=(400, 4)).astype("float32")
callbacks, optimizers, schedules = keras.callbacks, keras.optimizers, keras.optimizers.schedules


@pytest.fixture(autouse=True)
def _no_earlier_calls(monkeypatch):
    monkeypatch.setattr(call_fingerprint, "_changed_by_training", set())
    monkeypatch.setattr(call_fingerprint, "script_backups", ScriptBackups())
    monkeypatch.setattr(call_fingerprint, "_global_seeds", dict)


def call(optimizer="sgd", loss="mse", metrics=None, callbacks=(), replicas=1, **arguments):
    dense = keras.layers.Dense(1, arguments.pop("activation", None), kernel_initializer="ones")
    model = keras.Sequential([keras.Input((4,)), dense])
    model.compile(optimizer, loss, metrics=metrics)
    return CallInputs([model], {"x": X[:300]} | arguments, callbacks, replicas=replicas)


def conflicts(first, second, is_edited=False):
    stored = RunFingerprint.parse(state_tree.from_bytes(state_tree.to_bytes(first.fingerprint())))
    return second.fingerprint().conflicts(stored, is_edited)


class Warmup(schedules.LearningRateSchedule):
    def __init__(self, steps):
        self.steps = steps

    def __call__(self, step):
        return tf.cast(step, "float32") / self.steps


class Ramp(callbacks.Callback):
    def __init__(self, peak):
        super().__init__()
        self.peak = peak

    def on_epoch_end(self, epoch, logs=None):
        self.model.optimizer.learning_rate = self.peak * epoch


class PrintsRate(callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        print(self.model.optimizer.learning_rate)


def pipeline(x, scale=1.0):
    return tf.data.Dataset.from_tensor_slices(x).map(lambda row: row * scale).batch(10)


def files(folder, count=40, size=1):
    paths = [Path(folder, f"{index}.tfrecord").absolute() for index in range(count)]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(bytes(size))
    return tf.data.TFRecordDataset([*map(str, paths)])


def lines_in(folder, size=1):
    files(folder, size=size)
    folder = Path(folder).absolute()
    return (path.read_text() for _ in [0] for path in folder.iterdir())


def split(x, seed=1):
    return pipeline(x).shuffle(99, seed, reshuffle_each_iteration=False).take(20)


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
def test_another_setting_is_named_even_if_the_script_is_unchanged(name):
    create = OTHER_EXPERIMENTS[name]
    assert conflicts(create(2), create(2), is_edited=True) == []
    assert name in conflicts(create(1), create(2))


def test_what_cannot_change_the_steps_is_no_conflict():
    reporters = [PrintsRate(), callbacks.EarlyStopping(), callbacks.ModelCheckpoint("a.keras")]
    edited = call(metrics=["mae"], callbacks=reporters, epochs=9, validation_data=X, verbose=2)
    assert conflicts(call(), edited, is_edited=True) == []


CORRECTED = np.concatenate([X[:299], X[:1]])
# The data of two runs, and whether the second continues the first if the script is unchanged, and
# if it is edited.
DATA = {
    "other values": (X[:300], 2 * X[:300], (False, False)),
    "one corrected example": (X[:300], CORRECTED, (False, False)),
    "other split": (X[:300], X[100:], (False, False)),
    "other order": (X[:300], X[299::-1], (True, False)),
    "added examples": (X[:300], X, (True, False)),
    "removed examples": (X, X[:300], (False, False)),
    "other rounding": (X[:300], np.nextafter(X[:300], 9), (True, False)),
    "other function": (lambda: pipeline(X), lambda: pipeline(X, 2.0), (False, False)),
    "other shuffle": (lambda: split(X).shuffle(9, 1), lambda: split(X).shuffle(9, 2), (True, True)),
    "split by another seed": (lambda: split(X), lambda: split(X, 2), (False, False)),
    "split of another order": (lambda: split(X), lambda: split(X[::-1]), (False, False)),
    "split of more examples": (lambda: split(X[:300]), lambda: split(X), (False, False)),
    "added files": (lambda: files("a"), lambda: files("a", 50), (True, False)),
    "copied files": (lambda: files("a"), lambda: files("b"), (True, True)),
    "other files": (lambda: files("a"), lambda: files("b", size=2), (False, False)),
    "copied folder": (lambda: lines_in("a"), lambda: lines_in("b"), (True, True)),
    "other folder": (lambda: lines_in("a"), lambda: lines_in("b", 2), (False, False)),
}


@pytest.mark.parametrize("argument", ["x", "validation_data"])
@pytest.mark.parametrize("name", DATA)
def test_other_data_is_a_conflict_unless_no_example_can_leak(name, argument, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    *data, expected = DATA[name]
    first, second = (call(**{argument: x() if callable(x) else x}) for x in data)
    assert tuple(not conflicts(first, second, edited) for edited in (False, True)) == expected


@pytest.mark.parametrize(
    ("x", "resumes"), [(X, True), (np.roll(X, 100, axis=0), False), (X[299::-1], False)]
)
def test_a_validation_split_allows_only_appended_examples(x, resumes):
    assert (not conflicts(call(validation_split=0.2), call(x=x, validation_split=0.2))) == resumes


@pytest.mark.parametrize("change", [{"replicas": 2}, {"x": X}])
def test_settings_may_follow_the_number_of_replicas_or_examples(change):
    def scaled(n, **arguments):
        optimizer = optimizers.AdamW(Warmup(10 * n), weight_decay=0.1 * n)
        return call(optimizer, callbacks=[Ramp(n)], batch_size=8 * n, **arguments)

    assert conflicts(scaled(1), scaled(2, **change)) == []
    assert conflicts(scaled(1), scaled(2, **change), is_edited=True)
    assert conflicts(scaled(1), scaled(2, loss="mae", **change)) == ["the loss"]


def test_other_replicas_do_not_excuse_another_split_in_python_code():
    def batches(rows, size):
        yield rows[:size]

    first = call(x=batches(X[:300], 8))
    assert conflicts(first, call(x=batches(X[:300], 16), replicas=2)) == []
    assert conflicts(first, call(x=batches(X[100:], 16), replicas=2))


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
    assert conflicts(call(x=plain), call(x=tuned.cache().prefetch(2)), is_edited=True) == []


@pytest.mark.parametrize("is_in_model", [True, False])
def test_another_vocabulary_is_a_conflict_even_for_an_unchanged_script(is_in_model):
    def adapted(*texts):
        words = keras.layers.TextVectorization(output_sequence_length=2)
        words.adapt([*texts])
        data = tf.data.Dataset.from_tensor_slices([*texts]).batch(2)
        model = keras.Sequential([words] * is_in_model + [keras.layers.Embedding(4, 1)])
        return CallInputs([model], {"x": data if is_in_model else data.map(words)})

    assert conflicts(adapted("a b", "a"), adapted("a", "a b")) == []
    assert conflicts(adapted("a b", "a"), adapted("a b", "a", "b", "b")) == ["a vocabulary"]


class NamedRamp(Ramp):
    def __init__(self, label):
        super().__init__(1.0)
        self.label = label

    def on_epoch_begin(self, epoch, logs=None):
        print(self.label)


class TimedRamp(Ramp):
    def __init__(self, deadline):
        super().__init__(1.0)
        self.deadline = deadline

    def on_epoch_begin(self, epoch, logs=None):
        self.model.stop_training = time.time() > self.deadline


class Configured(keras.Layer):
    def __init__(self, config):
        super().__init__()
        self.config, self.run_name = config, config["run"]

    def call(self, x):
        return self.scaled(x)

    def scaled(self, x):
        return self.config["gain"] * x

    def save_preview(self):
        Path(self.run_name).touch()

    def get_config(self):
        return {"config": self.config}


def configured(**config):
    inputs = keras.Input((4,))
    layer = Configured({"gain": 1, "run": uuid.uuid4().hex, "began": time.time()} | config)
    return CallInputs([keras.Model(inputs, keras.layers.Dense(1)(layer(inputs)))], {"x": X})


NO_SETTINGS = {
    "the name of a run": lambda: call(callbacks=[NamedRamp(uuid.uuid4().hex)]),
    "a deadline": lambda: call(callbacks=[TimedRamp(time.time() + 60)]),
    "patience": lambda: call(callbacks=[callbacks.ReduceLROnPlateau(patience=time.time_ns())]),
    "unread entries of a configuration": configured,
}


@pytest.mark.parametrize("create", NO_SETTINGS.values(), ids=NO_SETTINGS)
def test_what_differs_in_each_start_is_no_setting(create):
    assert conflicts(create(), create(), is_edited=True) == []


def test_an_entry_that_the_model_reads_is_a_setting():
    assert conflicts(configured(), configured(gain=2)) == ["the value of `config` in `Configured`"]


def test_a_seed_counts_only_after_an_edit():
    def seeded(seed):
        return CallInputs([keras.Sequential([keras.layers.Dropout(0.5, seed=seed)])], {"x": X})

    assert not conflicts(seeded(1), seeded(2)) and conflicts(seeded(1), seeded(2), is_edited=True)
