"""Trains on ragged and sparse tensors with an uneven last batch, and records the warnings."""

import contextlib
import logging.handlers
import traceback
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf
from keras import layers

import tf_syncdist

PLAIN = task.ARGUMENTS["plain"]
strategy = None if PLAIN else tf_syncdist.SyncReplicasStrategy(**task.patience())

random = np.random.default_rng(0)
ROWS = [random.integers(1, 9, size).tolist() for size in (1, 2, 1, 2, 5, 3, 4, 1, 2, 1, 4)]
IDS = tf.ragged.constant(ROWS)
TEXT = tf.constant([" ".join(map(str, row)) for row in ROWS])
LABELS = random.normal(size=(len(ROWS), 1)).astype("float32")


class Pooled(keras.Model):
    """Applies a dense layer to `pool(table, ids)`."""

    def __init__(self, pool: Callable) -> None:
        super().__init__()
        self.table = self.add_weight(shape=(12, 4))
        self.pool, self.dense = pool, layers.Dense(1)

    def call(self, ids: Any) -> Any:
        return self.dense(self.pool(self.table.value, ids))


class Tagger(Pooled):
    """Has a label for each token; its loss is `pool(labels, predictions)`."""

    def call(self, ids: Any) -> Any:
        return ids.with_values(self.dense(tf.gather(self.table.value, ids.values))[:, 0])

    def compute_loss(self, x: Any, y: Any, y_pred: Any, *_: Any, **__: Any) -> tf.Tensor:
        return self.pool(y, y_pred)


def mean(table: Any, ids: Any) -> tf.Tensor:
    return tf.reduce_mean(tf.gather(table, ids), 1)


def segments(table: Any, ids: Any) -> tf.Tensor:
    vectors = tf.gather(table, ids.values)
    return tf.math.unsorted_segment_sum(vectors, ids.value_rowids(), ids.nrows())


def sparse_sums(axis: int) -> keras.Model:
    def centered(_: Any, x: tf.SparseTensor) -> tf.Tensor:
        sums = tf.sparse.reduce_sum(x, axis, keepdims=True)
        return tf.ensure_shape(tf.sparse.to_dense(x) - sums, [None, 5])

    return Pooled(centered)


def fixed_width() -> keras.Model:
    pad = layers.Lambda(lambda ids: ids.to_tensor(shape=[None, 5]), output_shape=(5,))
    head = [
        layers.Embedding(12, 4, mask_zero=True),
        layers.GlobalAveragePooling1D(),
        layers.Dense(1),
    ]
    return keras.Sequential([keras.Input((None,), dtype="int32", ragged=True), pad, *head])


def root_mean_square(y: Any, y_pred: Any) -> tf.Tensor:
    return tf.sqrt(tf.reduce_mean(tf.square(y - y_pred)))


def vectorizer(**options: Any) -> keras.Layer:
    return layers.TextVectorization(vocabulary=list("12345678"), **options)


def ragged_text() -> keras.Model:
    split = vectorizer(ragged=True)
    return Pooled(lambda table, text: mean(table, split(text)))


def padded_text() -> keras.Model:
    head = [layers.Embedding(12, 4), layers.GlobalAveragePooling1D(), layers.Dense(1)]
    return keras.Sequential([keras.Input((), dtype="string"), vectorizer(), *head])


def setup(model: keras.Model, x: Any = IDS, y: Any = LABELS, loss: Any = "mse") -> tuple:
    model.compile(keras.optimizers.SGD(0.1, momentum=0.5), loss)
    return model, tf.data.Dataset.from_tensor_slices((x, y)).batch(8)


CASES = {
    "mean_and_segments": lambda: setup(Pooled(lambda t, x: mean(t, x) + segments(t, x))),
    "nonlinear_loss": lambda: setup(Pooled(mean), loss=root_mean_square),
    "sparse_lookup": lambda: setup(Pooled(tf.nn.safe_embedding_lookup_sparse), IDS.to_sparse()),
    "sparse_features": lambda: setup(keras.Sequential([layers.Dense(1)]), (IDS / 9).to_sparse()),
    "ragged_text": lambda: setup(ragged_text(), TEXT),
    "token_labels": lambda: setup(
        Tagger(lambda y, y_pred: tf.reduce_mean(tf.square(y - y_pred))),
        y=tf.cast(IDS, "float32"),
        loss=None,
    ),
    "flat_token_labels": lambda: setup(
        Tagger(lambda y, y_pred: tf.reduce_mean(tf.square(y.values - y_pred.values))),
        y=tf.cast(IDS, "float32"),
        loss=None,
    ),
    "batch_softmax": lambda: setup(Pooled(lambda t, x: tf.nn.softmax(mean(t, x), axis=0))),
    "position_mean": lambda: setup(
        Pooled(lambda t, x: mean(t, x) - tf.reduce_mean(tf.gather(t, x), 0)[0])
    ),
    "token_mean": lambda: setup(Pooled(lambda t, x: mean(t, x) - tf.reduce_mean(tf.gather(t, x)))),
    "centered": lambda: setup(Pooled(lambda t, x: mean(t, x) - tf.reduce_mean(mean(t, x), 0))),
    "sparse_row_sums": lambda: setup(sparse_sums(1), (IDS / 9).to_sparse()),
    "sparse_column_sums": lambda: setup(sparse_sums(0), (IDS / 9).to_sparse()),
    "fixed_width": lambda: setup(fixed_width()),
    "padded": lambda: setup(Pooled(lambda t, x: mean(t, x.to_tensor()))),
    "padded_text": lambda: setup(padded_text(), TEXT),
    "row_count": lambda: setup(Pooled(lambda t, x: mean(t, x) / tf.cast(x.nrows(), "float32"))),
}


def main() -> None:
    log = logging.handlers.BufferingHandler(10_000)
    log.setLevel(logging.WARNING)
    logging.getLogger("tf_syncdist").addHandler(log)
    results = {}
    for name in task.ARGUMENTS["cases"]:
        keras.utils.set_random_seed(1)
        log.flush()
        try:
            with strategy.scope() if strategy else contextlib.nullcontext():
                model, dataset = CASES[name]()
            # The verdict appears in the first step; the short batch would cost another trace.
            steps = 1 if name in task.ARGUMENTS.get("only_verdict", ()) else None
            model.fit(dataset, steps_per_epoch=steps, shuffle=False, verbose=0)
            results[name] = {"weights": [w.tolist() for w in model.get_weights()], "error": None}
        except Exception:  # noqa: BLE001 - the test of this case reports it
            results[name] = {"error": traceback.format_exc()}
        messages = (record.getMessage() for record in log.buffer)
        results[name]["warnings"] = [text for text in messages if "docs/keras.md" in text]
    task.write(strategy.worker_index if strategy else 0, results)


main()
