"""Ordinary Keras programs whose results must be those of one process.

Without a cluster, the program is plain Keras.
"""

import contextlib
import functools
import io
import json
import os
import warnings

import keras
import numpy as np
import scipy.sparse
import task
import tensorflow as tf

import tf_syncdist

TASK = json.loads(os.environ.get("TF_CONFIG", "{}")).get("task")
WORKER = 0 if TASK is None else TASK["index"]
X = np.arange(14, dtype="float32")[:, None]
QUIET = {"verbose": 0, "shuffle": False}


def linear(*layers, **options):
    layers = layers or [keras.layers.Dense(1, kernel_initializer="ones")]
    model = keras.Sequential([keras.Input((1,)), *layers])
    model.compile(**{"optimizer": keras.optimizers.SGD(0.0), "loss": "mae", **options})
    return model


@functools.cache
def shared_model():
    """Returns a model that does not learn, so that cases can share its traced step."""
    return linear()


def batches(x, y, size):
    """Returns a dataset, because Keras traces a new input pipeline for each call with arrays."""
    return tf.data.Dataset.from_tensor_slices((x, y)).batch(size)


def history_of(metrics, rows=14, batch_size=5, **options):
    """Returns the logs of two epochs, so that they also show how the metrics are reset."""
    model, x = linear(metrics=metrics, **options), X[:rows] + 1
    # A short validation batch would cost another trace; test_validation.py has one.
    validation = batches(x + 1, x, batch_size).take(2)
    fitted = model.fit(batches(x, x / 2, batch_size), epochs=2, validation_data=validation, **QUIET)
    return {
        f"{name} {epoch}": float(value)
        for name, values in fitted.history.items()
        for epoch, value in enumerate(values)
    }


class Median(keras.metrics.Metric):
    """Collects predictions in Python, as wrappers of scikit-learn's or COCO's metrics do."""

    def __init__(self):
        super().__init__(name="m")
        self.reset_state()

    def reset_state(self):
        vars(self)["seen"] = []

    def update_state(self, y_true, y_pred, sample_weight=None):
        tf.numpy_function(lambda values: self.seen.extend(values.ravel()), [y_pred], [])

    def result(self):
        median = tf.numpy_function(lambda: np.float32(np.median(self.seen or 0)), [], tf.float32)
        return tf.reshape(median, ())


class FromStart(keras.metrics.Metric):
    """Has one variable that starts from 2."""

    def __init__(self, name, combine):
        super().__init__(name=name)
        self.combine, self.state = combine, self.add_variable((), keras.initializers.Constant(2.0))

    def reset_state(self):
        self.state.assign(2.0)

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.state.assign(self.combine(self.state, y_pred))

    def result(self):
        return self.state + 0


class Ratio(keras.metrics.Metric):
    """Divides two sums; `terms` returns what a batch adds to each."""

    def __init__(self, name, terms):
        super().__init__(name=name)
        self.terms = terms
        self.total, self.count = self.add_variable((), "zeros"), self.add_variable((), "zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        total, count = self.terms(y_pred)
        self.total.assign_add(total)
        self.count.assign_add(count)

    def result(self):
        return self.total / self.count


def metrics_of_examples():
    return [
        FromStart("minimum", lambda least, y: tf.minimum(least, tf.reduce_min(y - 0.5))),
        FromStart("sum_from_two", lambda total, y: total + tf.reduce_sum(y)),
        Ratio("per_row", lambda y: (tf.reduce_sum(y), tf.cast(tf.shape(y)[0], y.dtype))),
        keras.metrics.R2Score(),
    ]


def metrics_of_a_batch(reduce):
    def function(y_true, y_pred):
        return reduce(y_pred - y_true)

    return [
        function,
        Ratio("mean", lambda y: (tf.reduce_mean(y), 1.0)),
        Ratio("sum", lambda y: (tf.reduce_sum(y), 1.0)),
        FromStart("worst", lambda worst, y: tf.maximum(worst, tf.reduce_mean(y))),
    ]


def metrics_without_a_gather():
    """No other metric needs the whole batch here, so workers combine only their states."""
    return history_of(metrics_of_examples())


def custom_metrics():
    """One worker has no example of the last batch, but the gathers keep it from skipping it."""
    return history_of([*metrics_of_examples(), *metrics_of_a_batch(tf.reduce_sum)], rows=11)


def eager_custom_metrics():
    metrics = [*metrics_of_examples(), *metrics_of_a_batch(tf.reduce_max), Median()]
    return history_of(metrics, rows=11, run_eagerly=True)


def python_metrics_beside_a_summed_loss():
    """These are apart from `custom_metrics`, because they prevent sharded validation."""

    def deviation(y_true, y_pred):
        return tf.math.reduce_std(y_pred - y_true)

    def add_median(total, y):
        return total + tf.reshape(tf.numpy_function(np.median, [y], tf.float32), ())

    loss = keras.losses.MeanAbsoluteError(reduction="sum")
    return history_of([deviation, FromStart("medians", add_median), Median()], loss=loss)


def functions_that_compare_examples():
    def normalized(y_true, y_pred):
        return y_pred / tf.reduce_max(y_pred)

    def per_class(y_true, y_pred):
        return tf.reduce_max(y_pred, axis=0)

    def root_of_loss(y_true, y_pred):
        return tf.sqrt(keras.losses.MeanSquaredError()(y_true, y_pred))

    return history_of([normalized, per_class, root_of_loss, keras.losses.dice], rows=10)


def masked_function_of_a_batch():
    def m(y_true, y_pred):
        return y_true[..., 0] / tf.reduce_max(y_true)

    model = keras.Sequential([keras.Input((2, 1)), keras.layers.Masking(3.0)])
    model.compile("sgd", "mae", metrics=[m])
    x = X.reshape(7, 2, 1)
    return model.fit(batches(x, x, 4), **QUIET).history["m"]


def untraceable_function():
    def needs_static_size(y_true, y_pred):
        return tf.add_n(tf.unstack(y_pred))

    linear(metrics=[needs_static_size]).train_on_batch(X, X)


def sum_of_scalars():
    class Counting(keras.Sequential):
        def train_step(self, data):
            self.steps.update_state(1.0)
            return super().train_step(data)

    model = Counting([keras.Input((1,)), keras.layers.Dense(1)])
    model.steps = keras.metrics.Sum(name="steps")
    model.compile("sgd", "mae")
    model.fit(batches(X, X, 14), **QUIET)


def eager_numpy_in_metric_and_loss():
    def median(y_true, y_pred):
        return np.median(y_pred.numpy())

    def loss(y_true, y_pred):
        assert np.isfinite(y_pred).all()
        return tf.abs(y_pred - y_true)

    metrics = [median, keras.metrics.R2Score()]
    return history_of(metrics, rows=12, batch_size=4, loss=loss, run_eagerly=True)


def metric_updated_by_hand():
    eager, traced = keras.metrics.Accuracy(), keras.metrics.Accuracy()
    update = tf.function(traced.update_state)
    for predicted in (1, 1, 1, 0):
        eager.update_state([[1]] * 10, [[predicted]] * 10)
        update(tf.ones((10, 1)), tf.fill((10, 1), float(predicted)))
    return [float(eager.result()), float(traced.result()), float(np.asarray(eager.count.value))]


def no_trainable_weights(**options):
    model = linear()
    model.trainable = False
    model.compile("sgd", "mse", **options)
    return model.fit(batches(X, 0 * X, 4), epochs=2, **QUIET).history["loss"]


def eager_without_trainable_weights():
    return no_trainable_weights(run_eagerly=True)


class Masked(keras.layers.Layer):
    def build(self, shape):
        self.sign = self.add_weight((), "ones", "int8", trainable=False)
        self.is_on = self.add_weight((), "zeros", "bool", trainable=False)

    def call(self, x):
        return x * tf.cast(self.sign, x.dtype) * tf.cast(self.is_on, x.dtype)


def integer_and_boolean_weights():
    model = linear(layer := Masked(), keras.layers.Dense(1, kernel_initializer="ones"))
    if WORKER == 0:
        layer.set_weights([np.int8(-3), np.True_])
    return [*model.fit(X, 0 * X, **QUIET).history["loss"], float(model.predict(X, verbose=0)[1, 0])]


def float8():
    model = linear(layer := keras.layers.Dense(1, kernel_initializer="ones"))
    model.quantize("float8")
    model.compile(keras.optimizers.SGD(0.001), "mse")
    model.fit(batches(X, 0 * X, 5), **QUIET)
    # Keras rounds the gradient of the bias to bfloat16, on each worker.
    return [
        float(np.max(variable.numpy()))
        for variable in layer.variables
        if variable is not layer.bias
    ]


def uneven_batch_without_input():
    model = keras.Sequential([keras.layers.Dense(1, kernel_initializer="ones")])
    model.compile(keras.optimizers.SGD(0.01), "mse")
    return model.fit(X, 0 * X, batch_size=7, **QUIET).history["loss"]


def sparse_input():
    class Linear(keras.Model):
        def __init__(self):
            super().__init__()
            self.dense = keras.layers.Dense(1, kernel_initializer="ones")

        def call(self, inputs):
            return self.dense(inputs)

    model = Linear()
    model.compile("sgd", "mse")
    x = scipy.sparse.csr_matrix(np.eye(14, 4, dtype="float32"))
    return model.fit(x, X, batch_size=4, **QUIET).history["loss"]


def eager_worker_without_rows():
    model = linear(optimizer=keras.optimizers.SGD(0.01), run_eagerly=True)
    return model.fit(X[:3], 0 * X[:3], batch_size=1, **QUIET).history["loss"]


def replaced_adam_update():
    optimizer = keras.optimizers.Adam(0.5)
    update_step = optimizer.update_step
    optimizer.update_step = lambda gradient, v, rate: update_step(gradient, v, 0.1 * rate)
    model = linear(keras.layers.Dense(2**14, kernel_initializer="ones"), optimizer=optimizer)
    model.fit(batches(X, 0 * X, 14), **QUIET)
    return [float(model.get_weights()[0][0, 0])]


def initial_epoch_of_chief():
    model, epochs = shared_model(), []
    for of_chief, of_others in ((2, 0), (0, 3)):
        first = of_others if WORKER else of_chief
        epochs += model.fit(batches(X, X, 14), epochs=4, initial_epoch=first, **QUIET).epoch
    return epochs


def stop_on_all_workers():
    def stop(batch, logs):
        model.stop_training = batch == last

    model, steps = shared_model(), []
    for last in (0, 2, 6):  # noqa: B007 - `stop` reads it
        callback = keras.callbacks.LambdaCallback(on_train_batch_end=stop)
        before = int(model.optimizer.iterations)
        model.fit(batches(X, X, 2), epochs=2, callbacks=[callback], **QUIET)
        steps.append(int(model.optimizer.iterations) - before)
    return steps


def focal_loss_that_ignores_a_class():
    loss_class = getattr(keras.losses, "SparseCategoricalFocalCrossentropy", None)
    loss = (loss_class or keras.losses.SparseCategoricalCrossentropy)(ignore_class=2)
    dense = keras.layers.Dense(2, "softmax", kernel_initializer="zeros")
    model = linear(dense, optimizer=keras.optimizers.SGD(0.1), loss=loss)
    model.fit(X, np.array([2] * 6 + [1] + [0] * 7), batch_size=14, **QUIET)
    return model.get_weights()[0].ravel().tolist()


def wrappers_of_fit():
    """One was installed before the strategy; two more are installed, and one is removed again."""
    calls.clear()
    results = [stop_after_first_epoch()]
    wrap_fit()
    results.append(stop_after_first_epoch())
    del keras.Model.fit
    results.append(stop_after_first_epoch())
    keras.Model.fit = KERAS_FIT
    wrap_fit()
    return [*results, stop_after_first_epoch(), len(calls)]


def stop_after_first_epoch():
    model = linear()
    stop = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda *_: setattr(model, "stop_training", True)
    )
    history = model.fit(X, 0 * X, batch_size=4, epochs=3, callbacks=[stop], **QUIET)
    return sum(history.history["loss"])


def wrap_fit():
    """Adds a callback as MLflow's `autolog` does."""
    inner = keras.Model.fit

    def fit(self, x, y=None, **options):
        logger = keras.callbacks.LambdaCallback(on_train_end=calls.append)
        return inner(self, x, y, **options | {"callbacks": [*options.get("callbacks", []), logger]})

    def any_fit(self, *args, **kwargs):
        return fit(self, *args, **kwargs)

    # Wrappers have all kinds of signatures.
    keras.Model.fit = fit if len(calls) % 2 else any_fit


def warnings_of_keras():
    """Returns how often this worker shows a warning that all get, and one that worker 1 gets."""
    # Only warnings from Keras' modules are shared.
    warn = eval("lambda text: warnings.warn(text)", {"__name__": "keras.x", "warnings": warnings})

    def on_epoch_begin(*_):
        warn("for all")
        if WORKER == 1:
            warn("for one")

    with contextlib.redirect_stderr(io.StringIO()) as shown:
        warnings.filterwarnings("default", "for ")
        callback = keras.callbacks.LambdaCallback(on_epoch_begin)
        shared_model().fit(batches(X, X, 14), callbacks=[callback], **QUIET)
    return [shown.getvalue().count(f"Warning: for {whom}") for whom in ("all", "one")]


warnings.simplefilter("ignore")
calls = []
KERAS_FIT = keras.Model.fit
if "wrappers_of_fit" in task.ARGUMENTS["cases"]:
    wrap_fit()
if devices := task.ARGUMENTS.get("devices"):
    (cpu,) = tf.config.list_physical_devices("CPU")
    configuration = [tf.config.LogicalDeviceConfiguration()] * devices
    tf.config.set_logical_device_configuration(cpu, configuration)
strategy = TASK and tf_syncdist.SyncReplicasStrategy(**task.patience())
scope = strategy.scope if strategy else contextlib.nullcontext
results = {}
for case in task.ARGUMENTS["cases"]:
    with scope():
        results[case] = globals()[case]()
task.write(WORKER, results)
