"""Trains steps that need the whole batch, and steps whose corrections keep the batch divided."""

import os
import signal
from pathlib import Path

import beside_plain
import keras
import numpy as np
import task
import tensorflow as tf
from beside_plain import STRATEGY, scope
from keras import layers, ops

RANDOM = np.random.default_rng(0)
# The last batch has a single example.
X = RANDOM.normal(size=(17, 4)).astype("float32")
Y = RANDOM.normal(size=(17, 1)).astype("float32")
XLA = task.ARGUMENTS.get("xla", False)


def build(*middle, kind=keras.Sequential, loss="mse", **options):
    """Each item of `middle` creates a layer."""
    with scope():
        stack = [keras.Input((4,)), layers.Dense(3), *(make() for make in middle), layers.Dense(1)]
        model = kind(stack)
        model.compile(keras.optimizers.SGD(0.05, 0.5), loss, **{"jit_compile": XLA} | options)
    return model


def fit(model, *data, **options):
    result = beside_plain.fit(model, *(data or (X, Y)), **{"batch_size": 8} | options)
    copies = [v.value.values for v in model.weights] if STRATEGY else []
    assert all(np.array_equal(copy, each[0]) for each in copies for copy in each)
    return result


def function(call):
    return lambda: layers.Lambda(call, output_shape=(3,))


class Ranking(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        return ops.mean(ops.softplus((y - ops.transpose(y)) * (y_pred - ops.transpose(y_pred))))


class Keeping(layers.Layer):
    def __init__(self, update, shape=(3,), **settings):
        super().__init__()
        self.update = update
        self.state = self.add_weight(shape=shape, initializer="zeros", trainable=False, **settings)

    def call(self, x, training=False):
        if training:
            self.update(self.state, x)
        return x + 0.01 * ops.mean(ops.cast(self.state, x.dtype))


def keeping(update, **settings):
    return lambda: Keeping(update, **settings)


def queue(state, x):
    state.assign(ops.concatenate([x, state])[:12])


def ranking(**options):
    return build(
        lambda: layers.Dropout(0.3), keeping(queue, shape=(12, 3)), kind=Ranking, **options
    )


def inference():
    model = build(function(lambda x: ops.cumsum(x, 0)), kind=Ranking)
    logs = {
        "evaluated": [model.evaluate(X, Y, batch_size=8, verbose=0), model.test_on_batch(X, Y)],
        "predicted": model.predict(X, batch_size=8, verbose=0).ravel(),
    }
    return beside_plain.trained(model, {k: [float(each) for each in v] for k, v in logs.items()})


def on_batch():
    model = ranking()
    return beside_plain.trained(model, {"loss": [float(model.train_on_batch(X, Y)) for _ in "abc"]})


def lookup_table():
    class Counts(layers.Layer):
        def __init__(self):
            super().__init__()
            self.table = tf.lookup.experimental.MutableHashTable(tf.int64, tf.float32, 0.0)

        def call(self, x, training=False):
            keys = tf.argmax(x, 1)
            counts = tf.reshape(self.table.lookup(keys), [-1])
            if training:
                self.table.insert(keys, counts + 1)
            return x + 0.1 * counts[:, None]

    return fit(build(Counts, jit_compile=False))


def reads_metric():
    class Normalized(keras.Sequential):
        def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
            error = ops.mean(ops.square(y - y_pred))
            self.usual.update_state(error)
            return error / self.usual.result()

    model = build(kind=Normalized)
    with scope():
        model.usual = keras.metrics.Mean(name="usual")
    return fit(model)


def shared_matrix():
    class Propagates(keras.Sequential):
        def train_step(self, data):
            return super().train_step((data[0] @ data[2], data[1]))

    batches = ((X[at : at + 8], Y[at : at + 8], X[:4]) for at in (0, 8))
    return fit(build(kind=Propagates), batches, batch_size=None, epochs=1, steps_per_epoch=2)


def in_numpy():
    def loss(y, p):
        return tf.reduce_sum(tf.square(y - p)) / (1 + np.abs(y.numpy()).sum())

    return fit(build(loss=loss, run_eagerly=True, jit_compile=False))


def states():
    def positives(state, x):
        state.assign_add(ops.sum(ops.cast(x > 0, "int32"), 0))

    def spread(state, x):
        state.assign(0.5 * state + ops.var(x, 0))

    stack = [
        keeping(positives, dtype="int32"),
        keeping(spread, aggregation="mean"),
        keeping(lambda state, x: state.assign_add(1.0), shape=(), aggregation="sum"),
        keeping(lambda state, x: state.assign_add(ops.shape(x)[0]), shape=(), dtype="int32"),
    ]
    return fit(build(*stack))


def complex_values():
    class Rotates(layers.Layer):
        def __init__(self):
            super().__init__()
            self.gain = self.add_weight((3,), tf.ones, "complex64", autocast=False)

        def call(self, x):
            values = tf.complex(x, tf.tanh(x)) * self.gain.value
            return tf.math.imag(values) + tf.abs(tf.reduce_mean(values))

    model = build(Rotates, jit_compile=False)
    history = model.fit(X, Y, batch_size=8, epochs=2, shuffle=False, verbose=0).history
    gain = model.layers[1].gain.numpy()
    weights = [float(value) for value in (*gain.real, *gain.imag, *model.get_weights()[0].ravel())]
    return {"weights": weights, "non_trainable_weights": [], "optimizer_state": [], "logs": history}


def callback_logs():
    class Totals(keras.Sequential):
        def compute_metrics(self, x, y, y_pred, sample_weight=None):
            self.total.update_state(ops.mean(ops.abs(y - y_pred)))
            self.signs.update_state(y, y_pred)
            return self.get_metrics_result()

    class Signs(keras.metrics.Metric):
        def __init__(self):
            super().__init__(name="signs")
            self.counts = self.add_variable((2,), "zeros")

        def update_state(self, y, y_pred):
            self.counts.value.scatter_nd_add(ops.cast(y_pred > 0, "int32"), ops.ones_like(y[:, 0]))

        def result(self):
            return self.counts.value.gather_nd([1])

    model, seen = build(kind=Totals), []
    with scope():
        model.total, model.signs = keras.metrics.Sum(name="total"), Signs()

        def record(batch, logs):
            seen.extend([logs["loss"], float(keras.losses.Huber()(Y, model(X)))])

        result = fit(model, callbacks=[keras.callbacks.LambdaCallback(on_train_batch_end=record)])
    result["logs"]["seen"] = seen
    return result


def evaluation_within_epoch():
    model = build()

    def evaluate(batch, logs):
        if batch == 0:
            model.evaluate(X, 3 * Y, verbose=0)

    return fit(model, callbacks=[keras.callbacks.LambdaCallback(on_train_batch_end=evaluate)])


def ordered_classes():
    y = np.tile(np.repeat([0.0, 1.0], 16), 4)[:, None]
    x = np.random.default_rng(1).normal(size=(128, 4)) + y
    return fit(build(layers.BatchNormalization), x, y, batch_size=32, epochs=1)


def refused(train):
    try:
        train()
    except (ValueError, RuntimeError) as error:
        return {"error": str(error)}
    return {"error": ""}


def own_data():
    def shard(context):
        data = tf.data.Dataset.from_tensor_slices((X, Y))
        return data.shard(2, context.input_pipeline_id).batch(4)

    data = STRATEGY.distribute_datasets_from_function(shard)
    return refused(lambda: ranking().fit(data, verbose=0))


def constant_size():
    with scope():
        model = keras.Sequential([keras.Input(batch_shape=(8, 4, 1)), layers.GRU(1, stateful=True)])
        model.compile("sgd", "mse")
    return refused(lambda: model.fit(X[:8, :, None], Y[:8], batch_size=8, verbose=0))


def restarted():
    """Kills worker 1 once. The job needs both workers, so it waits for the restart."""
    killed, losses = Path("killed"), []

    def interrupt(batch, logs):
        losses.append(logs["loss"])
        if len(losses) == 4 and STRATEGY and STRATEGY.worker_index == 1 and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    model = ranking()
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=interrupt)
    result = fit(model, epochs=3, callbacks=[callback]) | {"losses": losses}
    return result | {"generator": model.layers[1].seed_generator.state.numpy().tolist()}


beside_plain.main(
    {
        "ranking": lambda: fit(ranking()),
        "ranking_looped": lambda: fit(ranking(steps_per_execution=2), X[:16], Y[:16]),
        "attention": lambda: fit(build(function(lambda x: layers.Attention()([x, x])))),
        **{
            case.__name__: case
            for case in (
                callback_logs,
                complex_values,
                constant_size,
                evaluation_within_epoch,
                in_numpy,
                inference,
                lookup_table,
                on_batch,
                ordered_classes,
                own_data,
                reads_metric,
                restarted,
                shared_matrix,
                states,
            )
        },
    }
)
