"""A trace with an unknown batch size replaces the static one only if no script can notice."""

import collections
import gc
import importlib.util
import logging
import sys
import weakref

import keras
import pytest
import tensorflow as tf

from tf_syncdist.training.tf_internals import size_reads


def reads_size(function, autograph):
    reads = []
    traced = tf.function(function, autograph=autograph)
    with size_reads.watched(lambda: reads.append(1)):
        traced.get_concrete_function(tf.TensorSpec([None, 3, 1]))
    return bool(reads)


def size_or_default(size):
    return size if isinstance(size, int) else 32


def size_or_error(x):
    try:
        return len(range(keras.ops.shape(x)[0]))
    except Exception:  # noqa: BLE001
        return 32


def matched_size(x):
    match keras.ops.shape(x)[0]:
        case int():
            return 1
    return 0


class Attention(keras.Layer):
    def __init__(self):
        super().__init__()
        self.inner = keras.layers.MultiHeadAttention(1, 2, dropout=0.1)

    def call(self, x):
        with tf.name_scope("attention"):
            x = keras.ops.reshape(x, (keras.ops.shape(x)[0], 3, 1))
        return self.inner(x, x, training=True)


HELPER = tf.function(lambda x: x.shape[0] or 32)
READS = {
    "default": lambda x: x.shape[0] or 32,
    "list": lambda x: x.shape.as_list()[0] is None,
    "tuple": lambda x: None in tuple(x.shape),
    "slice": lambda x: x.shape[:1].is_fully_defined(),
    "comparison": lambda x: x.shape != (8, 3, 1),
    "dims": lambda x: x.shape.dims[0].value is None,
    "transposed": lambda x: tf.transpose(x).shape[-1] is None,
    "legacy": lambda x: tf.keras.backend.int_shape(x)[0] is None,
    "squeeze": lambda x: tf.squeeze(x),
    "type_test": lambda x: isinstance(keras.ops.shape(x)[0], int),
    "type_test_in_callee": lambda x: size_or_default(keras.ops.shape(x)[0] * 2),
    "type_test_in_caller": lambda x: tf.is_tensor((lambda: keras.ops.shape(x))()[0]),
    "static_value": lambda x: tf.get_static_value(tf.shape(x)) is None,
    "static_size": lambda x: tf.get_static_value(keras.ops.shape(x)[0]) is None,
    "exception": size_or_error,
    "match": matched_size,
    "cached_trace": lambda x: HELPER(x),
}
HARMLESS = {
    "features": lambda x: x / x.shape[1],
    "rank": lambda x: x * len(x.shape),
    "known_slice": lambda x: tf.reshape(x, [-1, *x.shape[1:]]),
    "dynamic": lambda x: keras.ops.zeros((keras.ops.shape(x)[0], 2)),
    "type_test_without_size": lambda x: isinstance(x, list),
    "squeezed_axis": lambda x: tf.squeeze(x, -1),
}


@pytest.mark.parametrize("autograph", [False, True])
@pytest.mark.parametrize("name", [*READS, *HARMLESS])
def test_reads_of_the_unknown_size_are_detected(name, autograph):
    assert reads_size((READS | HARMLESS)[name], autograph) == (name in READS)
    assert sys.getprofile() is None


def test_type_tests_inside_libraries_are_harmless():
    layer = Attention()
    layer(tf.zeros([2, 3, 1]))
    assert not reads_size(lambda x: tf.gradients(layer(x), x), autograph=False)


class Finalized:
    def __del__(self):
        size_or_default(1)


def leave_garbage():
    cycle = collections.deque()
    cycle.append(cycle)
    reference = weakref.ref(cycle, size_or_default)
    del cycle
    return reference, [[] for _ in range(200_000)]


INCIDENTAL = {
    "garbage_collection": leave_garbage,
    "destructor": lambda: Finalized(),
    "finalizer": lambda: weakref.finalize(set(), size_or_default, 1),
    # pytest has an import hook and a log handler.
    "import_hook": lambda: importlib.util.find_spec("a_missing_module"),
    "log_handler": lambda: logging.getLogger(__name__).error("a message"),
}


@pytest.mark.parametrize("name", INCIDENTAL)
def test_code_that_only_happens_to_run_during_the_trace_is_ignored(name):
    def step(x):
        size = keras.ops.shape(x)[0]
        INCIDENTAL[name]()
        return size

    assert not reads_size(step, autograph=False)
    assert gc.isenabled()


def test_a_profiler_keeps_running_and_causes_a_static_trace():
    def profiler(*_):
        pass

    sys.setprofile(profiler)
    try:
        assert reads_size(HARMLESS["dynamic"], autograph=False)
        assert sys.getprofile() is profiler
    finally:
        sys.setprofile(None)
