"""A fingerprint is the same for the same call, and changes with any value that affects training."""

import argparse
import dataclasses
import functools
import importlib.util
import os
import sys
import uuid

import keras
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints import call_fingerprint, running_code
from tf_syncdist.checkpoints.fingerprints.array_hashes import checksum
from tf_syncdist.checkpoints.fingerprints.call_fingerprint import CallInputs
from tf_syncdist.checkpoints.script_backups import ScriptBackups

X = np.random.default_rng(0).normal(size=(300, 4)).astype("float32")
Dataset, callbacks, layers = tf.data.Dataset, keras.callbacks, keras.layers


@pytest.fixture(autouse=True)
def _no_earlier_calls(monkeypatch):
    monkeypatch.setattr(call_fingerprint, "_changed_by_training", set())
    monkeypatch.setattr(call_fingerprint, "script_backups", ScriptBackups())
    # An earlier test in this process may have seeded `random`, from which Keras then draws.
    monkeypatch.setattr(call_fingerprint, "_global_seeds", dict)


def inputs_of(layer=None, model=None, optimizer="sgd", loss="mse", callbacks=(), **arguments):
    model = model or keras.Sequential([keras.Input((4,)), layer or layers.Dense(1)])
    model.compile(optimizer, loss)
    return CallInputs([model], {"x": X} | arguments, callbacks)


def changes(first, second):
    return inputs_of(**second).fingerprint().changes(inputs_of(**first).fingerprint())


def one_value(value):
    changed = X.copy()
    changed[131, 2] *= -value if value == 1 else value
    return changed


@dataclasses.dataclass
class Config:
    rate: float
    run_name: str


class Scaled(keras.Layer):
    def __init__(self, config):
        super().__init__()
        self.config = config

    def call(self, inputs):
        return inputs * self.config.rate


class Warmup(keras.optimizers.schedules.LearningRateSchedule):
    def __init__(self, steps):
        self.steps = steps

    def __call__(self, step):
        return tf.cast(step, "float32") / self.steps


class Anneal(callbacks.Callback):
    def __init__(self, peak):
        super().__init__()
        self.peak = peak

    def on_epoch_begin(self, epoch, logs=None):
        self.model.optimizer.learning_rate = self.peak


class Batches(keras.utils.PyDataset):
    def __init__(self, x, noise=0):
        super().__init__()
        self.x, self.noise, self.order = x, noise, np.random.default_rng().permutation(len(x))

    def __getitem__(self, index):
        return self.x[self.order[index::3]] + self.noise


def generated(value):
    while True:
        yield X * value, X


def functional(value):
    inputs = keras.Input((4,))
    branches = [layers.Dense(4)(inputs), layers.Dense(4)(inputs)]
    return keras.Model(inputs, branches[value - 1] - branches[2 - value] + layers.Add()(branches))


def with_constant(value):
    inputs = keras.Input((4,))
    return keras.Model(inputs, layers.Dense(4)(inputs) * (0.5 * value))


def recurrent(value):
    inputs = keras.Input((3, 4))
    attended = layers.MultiHeadAttention(value, 2, dropout=0.1)(inputs, inputs)
    return keras.Model(inputs, layers.Bidirectional(layers.LSTM(2, dropout=0.1))(attended))


def looked_up(value):
    lookup = layers.StringLookup(vocabulary=["a", "b" * value])
    return Dataset.from_tensor_slices(["a", "b"]).map(lookup)


def weighted(value):
    weight = keras.Variable(0.1 * value, trainable=False)
    return lambda y, p: weight * keras.losses.mean_squared_error(y, p)


def from_namespace(value):
    options = argparse.Namespace(rate=value, job=uuid.uuid4().int)
    return callbacks.LearningRateScheduler(lambda epoch: options.rate)


def from_helper(config):
    def rate_of(options):
        return int(options.run_name[-1])

    return callbacks.LearningRateScheduler(lambda epoch: rate_of(config))


def generator_dataset(value):
    spec = (tf.TensorSpec((None, 4)),) * 2
    return Dataset.from_generator(functools.partial(generated, value), output_signature=spec)


def python_map(value):
    return Dataset.range(9).map(lambda n: tf.py_function(lambda m: m * value, [n], tf.int64))


def augmented(value):
    layer = layers.RandomRotation(0.1 * value)
    return Dataset.from_tensors(np.ones((1, 4, 4, 3), "float32")).shuffle(3).map(layer)


CASES = {
    "the sign of one value": lambda v: {"y": one_value(v)},
    "a nest": lambda v: {"x": {"a": X, "b": [tf.constant(one_value(v))]}},
    "a table": lambda v: {"x": pd.DataFrame(X).assign(name="a" * v)},
    "a sparse matrix": lambda v: {"x": scipy.sparse.csc_matrix(one_value(v))},
    "ragged": lambda v: {"x": tf.ragged.constant([[1] * v, [1] * (3 - v)])},
    "sample weights": lambda v: {"sample_weight": one_value(v)[:, 2]},
    "an argument": lambda v: {"class_weight": {0: v}},
    "a dataset's tensor": lambda v: {"x": Dataset.from_tensor_slices(one_value(v)).shuffle(9)},
    "take": lambda v: {"x": Dataset.range(9).cache().take(v).prefetch(2)},
    "filter": lambda v: {"x": Dataset.range(9).filter(lambda n: n > v)},
    "inner dataset": lambda v: {"x": Dataset.range(9).flat_map(lambda n: Dataset.range(n + v))},
    "file names": lambda v: {"x": tf.data.TFRecordDataset([f"data/{v}/train.tfrecord"])},
    "padding": lambda v: {"x": Dataset.range(9).map(tf.range).padded_batch(2, 9 + v)},
    "a vocabulary": lambda v: {"x": looked_up(v)},
    "augmentation": lambda v: {"x": augmented(v)},
    "py_function": lambda v: {"x": python_map(v)},
    "from_generator": lambda v: {"x": generator_dataset(v)},
    "a generator": lambda v: {"x": generated(v)},
    "a PyDataset's array": lambda v: {"x": Batches(one_value(v))},
    "a PyDataset's setting": lambda v: {"validation_data": Batches(X, v)},
    "connections": lambda v: {"model": functional(v)},
    "a constant": lambda v: {"model": with_constant(v)},
    "nested layers": lambda v: {"model": recurrent(v)},
    "an initializer": lambda v: {
        "layer": layers.Dense(1, None, True, ["ones", "he_normal"][v - 1])
    },
    "a layer's seed": lambda v: {"layer": layers.Dropout(0.5, seed=v)},
    "a lambda layer": lambda v: {"layer": layers.Lambda(lambda x: x * v)},
    "a custom layer": lambda v: {"layer": Scaled(Config(v, str(uuid.uuid4())))},
    "a custom schedule": lambda v: {"optimizer": keras.optimizers.Adam(Warmup(v))},
    "a loss weight": lambda v: {"loss": weighted(v)},
    "a built-in callback": lambda v: {"callbacks": [callbacks.ReduceLROnPlateau(factor=0.1 * v)]},
    "a custom callback": lambda v: {"callbacks": [Anneal(v)]},
    "a text field that a helper reads": lambda v: {
        "callbacks": [from_helper(Config(1, f"step_{v}"))]
    },
    "parsed arguments": lambda v: {"callbacks": [from_namespace(v)]},
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_only_another_value_changes_the_fingerprint(case):
    first, same, other = (inputs_of(**case(value)).fingerprint() for value in (1, 1, 2))
    assert same.changes(first) == [] and not first.unchecked
    assert other.changes(first)


def test_pretrained_weights_count_in_a_script_without_a_seed():
    def fingerprint(pretrained):
        inputs = keras.Input((3,), dtype="int32")
        embedding, online, target = layers.Embedding(300, 4), layers.Dense(9), layers.Dense(9)
        features = layers.Conv1D(4, 2, kernel_initializer="he_normal")(embedding(inputs))
        features = layers.GRU(4)(layers.MultiHeadAttention(2, 4)(features, features))
        model = keras.Model(inputs, online(features) + target(features))
        target.set_weights(online.get_weights())
        if pretrained is not None:
            embedding.set_weights([pretrained])
        return inputs_of(model=model).fingerprint()

    stored = fingerprint(X)
    assert fingerprint(X).changes(stored) == []
    assert fingerprint(one_value(1)).changes(stored) == ["the initial weights"]
    assert fingerprint(None).changes(stored) == ["the initial weights"]


def test_callbacks_that_only_report_do_not_count():
    reporters = [
        callbacks.TensorBoard(uuid.uuid4().hex),
        callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: print(epoch)),
    ]
    assert changes({}, {"callbacks": reporters, "verbose": 2}) == []


def test_an_object_that_cannot_be_read_is_named_instead_of_failing_the_call():
    class Closed(list):
        def __iter__(self):
            raise OSError("closed")

    fingerprint = inputs_of(x=Batches(X, [Closed()])).fingerprint()
    assert fingerprint.unchecked == ["objects of type `Closed`"]


def test_a_variable_that_training_changes_is_no_setting_of_later_calls():
    rates = []

    def log_rate(epoch, rate):
        rates.append(rate)
        return rate

    arguments = {"callbacks": [callbacks.LearningRateScheduler(log_rate)]}
    first = inputs_of(**arguments)
    as_if_restored = first.fingerprint()
    rates.append(0.1)
    first.record_changed_values()
    assert as_if_restored.changes(inputs_of(**arguments).fingerprint()) == []


@pytest.mark.parametrize("shape", [(3_000_000,), (2, 1_500_000), (1500, 1000)])
@pytest.mark.parametrize("layout", [np.asarray, np.asfortranarray, lambda array: array[::-1]])
def test_a_checksum_covers_every_block(shape, layout):
    array = layout(np.zeros(shape, "float32"))
    found = {checksum(array)}
    for position in (0, array.size // 2, array.size - 1):
        array[np.unravel_index(position, shape)] = 1
        found.add(checksum(array))
    assert len(found) == 4


FOLDERS = {
    "png": keras.utils.image_dataset_from_directory,
    "txt": functools.partial(keras.utils.text_dataset_from_directory, label_mode="categorical"),
    "wav": functools.partial(keras.utils.audio_dataset_from_directory, label_mode=None),
    "bin": lambda folder, seed=None: Dataset.list_files(f"{folder}/*/*", seed=seed),
}


def filled(folder, suffix):
    for index in range(20):
        tf.io.write_file(f"{folder}/{index % 2}/{index}.{suffix}", "")
    return folder


@pytest.mark.parametrize("suffix", FOLDERS)
def test_a_folder_needs_no_seed(suffix, tmp_path):
    def fingerprint(name="data", **options):
        data = FOLDERS[suffix](filled(tmp_path / name, suffix), **options)
        return inputs_of(x=data.repeat().take(9), validation_data=data).fingerprint()

    first, same, moved = fingerprint(), fingerprint(), fingerprint("moved")
    assert same.changes(first) == moved.changes(first) == [] and same.token == first.token
    assert same.experiment.has_other_order(first.experiment) == (suffix != "bin")
    (tmp_path / "data" / "0" / f"new.{suffix}").touch()
    assert fingerprint().changes(first)


def test_a_shuffled_time_series_needs_no_seed():
    def windows(value):
        return {
            "x": keras.utils.timeseries_dataset_from_array(one_value(value), X, 3, shuffle=True)
        }

    assert changes(windows(1), windows(1)) == [] != changes(windows(1), windows(2))


def test_the_labels_and_the_split_of_a_shuffled_folder_count(tmp_path):
    read = functools.partial(FOLDERS["png"], filled(tmp_path, "png"), batch_size=2)
    assert changes({"x": read([0, 1] * 10)}, {"x": read([1, 0] * 10)})
    first, second = (inputs_of(x=read(seed=seed).skip(2)) for seed in (500_000, 500_001))
    assert first.fingerprint().conflicts(second.fingerprint(), is_edited=False)


@pytest.mark.parametrize(("edited", "has_cache"), [("1", True), ("2", False), ("3", False)])
def test_a_fresh_copy_of_a_module_is_no_edit(edited, has_cache, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", not has_cache)
    path, source = tmp_path / "module.py", "A = 1\ndef f(): return 2\nclass C:\n def f(): return 3"
    path.write_text(source)
    os.utime(path, (1, 1))
    spec = importlib.util.spec_from_file_location("module", path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    assert not running_code.differs_from_file(str(path), module)
    path.write_text(source.replace(edited, "9"))
    assert running_code.differs_from_file(str(path), module)


class Subclassed(keras.Model):
    def __init__(self, seed=None):
        super().__init__()
        self.dense = layers.Dense(1, kernel_initializer=keras.initializers.HeNormal(seed))

    def call(self, inputs):
        return self.dense(inputs)


def batches_from(encoder):
    while True:
        yield encoder(X), X


@pytest.mark.parametrize("place", ["model", "input"])
def test_only_a_seed_that_the_script_has_chosen_counts(place):
    def arguments(seed):
        model = Subclassed(seed)
        return {"model": model, "self": model} if place == "model" else {"x": batches_from(model)}

    assert changes(arguments(None), arguments(None)) == []
    assert changes(arguments(1), arguments(2))
