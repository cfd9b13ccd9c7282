"""A step that is called directly computes what Keras' own call computes."""

import collections

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist
from tf_syncdist.data.input_plan import Reading
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.tf_internals import graph_adapter

pytestmark = pytest.mark.timeout(280)
Pair = collections.namedtuple("Pair", "b a")
# The second batch causes the last trace, which is for any size. Ten ordinary calls follow.
WARM_UP = [2, 3, *[4] * 10]
SIZES = [*WARM_UP, 4, 4, 3, 4, 4, 5, 5, 5, 1]
# The later batches that have the size of the previous one.
DIRECT_CALLS = 5
STRUCTURES = {
    "dict": lambda a, b: {"b": b, "a": a},
    "ordered": lambda a, b: collections.OrderedDict(b=b, a=a),
    "namedtuple": lambda a, b: Pair(a=a, b=b),
    "none": lambda a, b: {"_": None, "a": a, "b": b},
    "ragged": lambda a, b: {"a": tf.RaggedTensor.from_tensor(a), "b": b},
}


class Difference(keras.Model):
    traces = 0

    def train_step(self, data):
        self.traces += 1
        data = data._asdict() if isinstance(data, Pair) else data
        return {"value": tf.reduce_sum(data["a"]) - tf.reduce_sum(data["b"])}


@pytest.fixture
def model(monkeypatch):
    monkeypatch.delenv("TF_CONFIG", raising=False)
    with tf_syncdist.SyncReplicasStrategy().scope():
        model = Difference()
        model.compile(jit_compile=False)
    model.make_train_function()
    return model


def batches(structure):
    def batch(number, size):
        values = tf.fill([size, 1], tf.cast(number, tf.float32))
        return STRUCTURES[structure](3 * values, values)

    data = tf.data.Dataset.from_tensor_slices(SIZES).enumerate().map(batch)
    return iter(WorkerDataset(data, Reading(is_for_fit=True)))


@pytest.mark.parametrize("structure", STRUCTURES)
def test_every_tensor_reaches_its_input_while_shapes_change(model, structure, monkeypatch):
    calls, call_with = [], graph_adapter.call_with
    monkeypatch.setattr(
        graph_adapter, "call_with", lambda *args: calls.append(1) or call_with(*args)
    )
    iterator = batches(structure)
    values = [model.train_function(iterator)["value"] for _ in SIZES]
    np.testing.assert_array_equal(values, 2 * np.arange(len(SIZES)) * SIZES)
    assert len(calls) == (0 if structure == "ragged" else DIRECT_CALLS)
    with pytest.raises(tf.errors.OutOfRangeError):
        model.train_function(iterator)


def test_it_adds_no_trace_and_obeys_a_switch_to_eager_execution(model):
    iterator = batches("dict")
    for _ in WARM_UP:
        model.train_function(iterator)
    traces = model.traces
    model.train_function(iterator)
    assert model.traces == traces
    tf.config.run_functions_eagerly(True)
    try:
        model.train_function(iterator)
    finally:
        tf.config.run_functions_eagerly(False)
    assert model.traces > traces
