"""One worker reads whatever Keras takes, each example once: nothing is read ahead and dropped."""

import contextlib
import multiprocessing
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import tensorflow as tf

import tf_syncdist
from tf_syncdist.data.peeking import read_first

SIZE, BATCH_SIZE = 24, 4
# Some rows are empty, but not the last one, on which Keras before 3.15 fails if it is sparse.
DENSE = sum(np.eye(SIZE, 6, -first, dtype="float32") for first in (0, 7, SIZE - 6))
Y = np.arange(SIZE, dtype="float32")[:, None] / SIZE
ODD_INDEX = range(100, 100 + SIZE)


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TF_CONFIG", raising=False)


@pytest.fixture(scope="module")
def strategy() -> Iterator[tf_syncdist.SyncReplicasStrategy]:
    made = tf_syncdist.SyncReplicasStrategy()
    yield made
    made.close()


class First(keras.layers.Layer):
    """Returns its first input; the second one may be missing."""

    def call(self, a: tf.Tensor, b: tf.Tensor | None = None) -> tf.Tensor:
        return a

    def compute_output_shape(self, a_shape: tuple, b_shape: tuple | None = None) -> tuple:
        return a_shape


class Sums(keras.layers.Layer):
    """Adds up the rows of a ragged tensor."""

    def call(self, rows: Any) -> tf.Tensor:
        return tf.reduce_sum(rows, axis=1, keepdims=True)

    def compute_output_shape(self, shape: tuple) -> tuple:
        return (shape[0], 1)


def dense_model() -> list[keras.layers.Layer]:
    return [keras.Input((6,))]


def sparse_model() -> list[keras.layers.Layer]:
    return [keras.Input((6,), sparse=True)]


def ragged_model() -> list[keras.layers.Layer]:
    return [keras.Input((None,), ragged=True), Sums()]


def optional_model() -> keras.Model:
    a = keras.Input((6,), name="a")
    b = keras.Input((2,), name="b", optional=True)
    return keras.Model({"a": a, "b": b}, keras.layers.Dense(1)(First()(a, b)))


class Slices(keras.utils.PyDataset):
    """The examples in batches."""

    def __len__(self) -> int:
        return SIZE // BATCH_SIZE

    def __getitem__(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        part = slice(index * BATCH_SIZE, (index + 1) * BATCH_SIZE)
        return DENSE[part], Y[part]


def generated(left_out: bool) -> Iterator[tuple[Any, np.ndarray]]:
    for x, y in (Slices()[i] for i in range(len(Slices()))):
        yield ({"a": x, "b": None} if left_out else x), y


ROWS = tf.RaggedTensor.from_row_lengths(DENSE.ravel()[: SIZE * 3], [2, 4] * (SIZE // 2))
# Kind: a model, and what it is given.
KINDS: dict[str, tuple[Callable[[], Any], Callable[[], tuple]]] = {
    "numpy": (dense_model, lambda: (DENSE, Y)),
    "tensor": (dense_model, lambda: (tf.constant(DENSE), tf.constant(Y))),
    "frame": (dense_model, lambda: (pd.DataFrame(DENSE, ODD_INDEX), pd.Series(Y[:, 0], ODD_INDEX))),
    "csr": (sparse_model, lambda: (scipy.sparse.csr_matrix(DENSE), Y)),
    "sparse": (sparse_model, lambda: (tf.sparse.from_dense(DENSE), Y)),
    "ragged": (ragged_model, lambda: (ROWS, Y)),
    "left_out": (optional_model, lambda: ({"a": DENSE, "b": None}, Y)),
    "generator": (dense_model, lambda: (generated(False),)),
    "generator_left_out": (optional_model, lambda: (generated(True),)),
    "py_dataset": (dense_model, lambda: (Slices(),)),
    "threads": (dense_model, lambda: (Slices(workers=2, max_queue_size=3),)),
    "processes": (dense_model, lambda: (Slices(workers=1, use_multiprocessing=True),)),
}


@pytest.fixture(autouse=True, scope="module")
def _forked_loaders():
    """A process that is not forked could not import this module."""
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("fork", force=True)
    yield
    multiprocessing.set_start_method(before, force=True)


def results(kind: str, scope: Any) -> list[np.ndarray]:
    """Returns what a model has learned, and what it says of the data then."""
    make, data = KINDS[kind]
    keras.utils.set_random_seed(2)
    with scope:
        made = make()
        if isinstance(made, list):
            made = keras.Sequential([*made, keras.layers.Dense(1)])
        made.compile(keras.optimizers.SGD(0.1), "mse")
    size = {"batch_size": BATCH_SIZE} if len(data()) > 1 else {}
    made.fit(*data(), **size, shuffle=False, verbose=0)
    loss = made.evaluate(*data(), **size, verbose=0)
    outputs = made.predict(data()[0], **size, verbose=0)
    return [*made.get_weights(), np.array(loss), outputs]


@pytest.mark.parametrize("kind", KINDS)
def test_what_keras_takes_gives_the_same_bits(
    kind: str, strategy: tf_syncdist.SyncReplicasStrategy
) -> None:
    plain = results(kind, contextlib.nullcontext())
    for received, expected in zip(results(kind, strategy.scope()), plain, strict=True):
        np.testing.assert_array_equal(received, expected)


class Note(keras.layers.Layer):
    """Notes the first number of every batch."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[int] = []

    def call(self, inputs: tf.Tensor) -> tf.Tensor:
        def note(array: np.ndarray) -> np.ndarray:
            self.seen.append(int(array.flat[0]))
            return array

        return tf.ensure_shape(tf.numpy_function(note, [inputs], tf.float32), inputs.shape)


def noting(strategy: tf_syncdist.SyncReplicasStrategy) -> tuple[keras.Model, list[int]]:
    with strategy.scope():
        note = Note()
        model = keras.Sequential([note, keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.0), "mse")
    return model, note.seen


class Counted:
    """A dataset that counts which of its batches are made.

    Args:
        shape: What TensorFlow is told of their shapes.
    """

    def __init__(self, shape: tuple[int | None, ...]) -> None:
        self.made: list[int] = []

        def make(number: np.int64) -> np.ndarray:
            self.made.append(int(number))
            return np.full((2, 3), number, "float32")

        def batch(number: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
            x = tf.ensure_shape(tf.numpy_function(make, [number], tf.float32), shape)
            return x, tf.zeros((2, 1))

        self.dataset = tf.data.Dataset.range(10).map(batch)


@pytest.mark.parametrize("shape", [(None, 3), (None, None)])
def test_a_cache_is_filled_by_the_first_pass(
    shape: tuple, strategy: tf_syncdist.SyncReplicasStrategy
) -> None:
    for first in ("fit", "evaluate"):
        model, seen = noting(strategy)
        counted = Counted(shape)
        cached = counted.dataset.prefetch(2).cache().prefetch(4)
        getattr(model, first)(cached, verbose=0)
        model.fit(cached, epochs=2, verbose=0)
        model.evaluate(cached, verbose=0)
        model.predict(cached, verbose=0)
        assert counted.made == list(range(10))
        assert seen == list(range(10)) * 5


def test_the_first_pass_goes_on_where_the_first_batch_was_read() -> None:
    counted = Counted((None, 3))
    first, dataset = read_first(counted.dataset)
    assert first[0][0, 0] == 0
    assert dataset.element_spec == counted.dataset.element_spec
    assert dataset.cardinality() == 10
    assert [int(x[0, 0]) for x, _ in dataset] == list(range(10))
    assert counted.made == list(range(10))
    assert [int(x[0, 0]) for x, _ in dataset.repeat(2)] == list(range(10)) * 2
    assert read_first(counted.dataset.take(0))[0] is None
