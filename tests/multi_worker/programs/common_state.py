"""Trains with logs, metrics and layers of a program's own, and notes what comes of them."""

from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

ROWS, BATCH_SIZE = 64, 16
x = np.arange(ROWS, dtype="float32")[:, None]


class State(keras.metrics.Metric):
    """A metric of one state; `update` returns the new one, given the old one and the labels."""

    def __init__(self, name: str, update: Any, aggregation: str = "sum") -> None:
        super().__init__(name=name)
        self.update = update
        self.state = self.add_variable((), "zeros", aggregation=aggregation, name="state")

    def update_state(self, y_true: Any, y_pred: Any, sample_weight: Any = None) -> None:
        self.state.assign(self.update(self.state.value, tf.cast(y_true, tf.float32)))

    def result(self) -> Any:
        return self.state


class Keeping(keras.layers.Layer):
    """Keeps what it has seen in training, in ways that differ."""

    def build(self, shape: tuple) -> None:
        def state(name: str, dtype: str = "float32", aggregation: str = "none") -> Any:
            kind = {"dtype": dtype, "trainable": False, "initializer": "zeros"}
            return self.add_weight(shape=(), name=name, aggregation=aggregation, **kind)

        self.last, self.label = state("last"), state("label", "int32")
        self.moving, self.rows = state("moving"), state("rows")
        self.queue = self.add_weight(shape=(3,), initializer="zeros", trainable=False, name="queue")
        self.all_rows = state("all_rows", "int64", "sum")
        self.averaged_last = state("averaged_last", aggregation="mean")
        self.first_label = state("first_label", "int32", "only_first_replica")

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        if training:
            last = inputs[-1, 0]
            count = tf.shape(inputs)[0]
            self.last.assign(last)
            self.label.assign(tf.cast(last, tf.int32))
            self.moving.assign(self.moving.value * 0.5 + last * 0.5)
            self.rows.assign_add(tf.cast(count, tf.float32))
            self.queue.assign(tf.concat([tf.convert_to_tensor(self.queue)[1:], [last]], 0))
            self.all_rows.assign(self.all_rows.value + tf.cast(count, tf.int64))
            self.averaged_last.assign(last)
            self.first_label.assign(tf.cast(last, tf.int32))
        return inputs


class Logging(keras.Sequential):
    """Returns more than metrics."""

    precision: int

    def text(self, value: tf.Tensor) -> tf.Tensor:
        return tf.strings.as_string(value, precision=self.precision)

    def train_step(self, data: Any) -> dict[str, Any]:
        last = data[0][-1, 0]
        found = super().train_step(data)
        return found | {
            "rate": tf.constant(0.25),
            "last": last,
            "label": tf.cast(last, tf.int32),
            "rows": data[0][:2, 0],
            "text": tf.strings.join(["row ", self.text(last)]),
            "nested": {"inner": last * 2},
        }


def compiled(strategy: Any, layers: list, kind: type = keras.Sequential, **options: Any) -> Any:
    """Returns a model under the scope that does not learn."""
    with strategy.scope():
        model = kind([keras.Input((1,)), *layers, keras.layers.Dense(1, kernel_initializer="ones")])
        model.compile(keras.optimizers.SGD(0.0), "mse", **options)
    return model


def trained(model: Any, epochs: int = 1) -> dict[str, list]:
    """Trains, and returns the history as what JSON knows."""
    history = model.fit(
        x, x + 2, batch_size=BATCH_SIZE, epochs=epochs, shuffle=False, verbose=0
    ).history
    return {
        k: [v.decode() if isinstance(v, bytes) else np.asarray(v).tolist() for v in values]
        for k, values in history.items()
    }


def logs(strategy: Any) -> dict[str, Any]:
    model = compiled(strategy, [], Logging, metrics=["mae"])
    # The workers' texts are not as long as each other.
    model.precision = 1 + 3 * strategy.worker_index
    return trained(model, epochs=2)


def metrics(strategy: Any) -> dict[str, Any]:
    """Trains with metrics that are made outside of the scope, as lists at the top often are."""
    states = [
        State("total", lambda old, y: old + tf.reduce_sum(y)),
        State("mean", lambda old, y: tf.reduce_mean(y), "mean"),
        State("one", lambda old, y: y[-1, 0], "only_first_replica"),
        State("none", lambda old, y: y[-1, 0], "none"),
        State("largest", lambda old, y: tf.maximum(old, tf.reduce_max(y))),
        State("smallest", lambda old, y: tf.minimum(old, tf.reduce_min(-y))),
        State("moving", lambda old, y: old * 0.5 + tf.reduce_mean(y) * 0.5),
        State("last", lambda old, y: y[-1, 0]),
    ]
    model = compiled(strategy, [], metrics=states)
    found = trained(model)
    return found | {"read": {s.name: float(s.result()) for s in states}}


def kept(strategy: Any) -> dict[str, Any]:
    layer = Keeping()
    model = compiled(strategy, [layer])
    found = []
    for _ in range(2):
        trained(model)
        found.append({v.name: v.numpy().tolist() for v in layer.variables})
    return {"after": found, "weights": tf_syncdist.variables_sha256(model.variables)}


def recurrent(strategy: Any) -> dict[str, Any]:
    """Two rows go on through all batches: one of ones, one of hundreds."""
    layer = keras.layers.SimpleRNN(
        1,
        activation="linear",
        kernel_initializer="ones",
        recurrent_initializer="ones",
        stateful=True,
    )
    with strategy.scope():
        model = keras.Sequential([keras.Input(batch_shape=(1, 1, 1)), layer])
        model.compile(keras.optimizers.SGD(0.0), "mse")
    batch = np.array([[[1.0]], [[100.0]]], "float32")
    data = tf.data.Dataset.from_tensors((batch, np.zeros((2, 1), "float32"))).repeat(6)
    found = []
    for _ in range(2):
        model.fit(data, verbose=0)
        found.append(float(layer.states[0].numpy()[0, 0]))
    for _ in range(3):
        model.train_on_batch(batch, np.zeros((2, 1), "float32"))
    return {"states": [*found, float(layer.states[0].numpy()[0, 0])]}


def masked(strategy: Any) -> float:
    """Makes one update with a row of three words, and a row of one word of the label 1."""
    words = np.array([[[1.0], [1.0], [1.0]], [[2.0], [0.0], [0.0]]], "float32")
    labels = np.array([[[0.0], [0.0], [0.0]], [[1.0], [0.0], [0.0]]], "float32")
    with strategy.scope():
        dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((3, 1)), keras.layers.Masking(), dense])
        loss = keras.losses.MeanSquaredError(reduction="sum")
        model.compile(keras.optimizers.SGD(1.0 / 4), loss)
    model.fit(words, labels, batch_size=2, shuffle=False, verbose=0)
    return float(dense.kernel.numpy()[0, 0])


def folds(strategy: Any) -> dict[str, Any]:
    """Worker 0 alone builds models between trainings, under the scope and outside of it."""
    found = []
    for _ in range(2):
        model = compiled(strategy, [keras.layers.Dense(2)])
        with strategy.scope():
            model.compile(keras.optimizers.Adam(0.1), "mse", metrics=["mae"])
        trained(model, epochs=2)
        found.append(tf_syncdist.variables_sha256([*model.variables, *model.optimizer.variables]))
        if strategy.is_chief:
            keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)]).predict(x, verbose=0)
            compiled(strategy, [keras.layers.Dense(2)]).evaluate(x, x, verbose=0)
    return {"weights": found}


class Wrapper(keras.optimizers.Optimizer):
    """Keeps its inner optimizer in a container, under a name that Keras does not use."""

    def __init__(self, inner: keras.optimizers.Optimizer) -> None:
        super().__init__(0.0)
        self.parts = {"all": [inner]}

    def build(self, variables: list) -> None:
        self.parts["all"][0].build(variables)
        super().build(variables)

    def apply(self, gradients: list, variables: list) -> None:
        self.parts["all"][0].apply(gradients, variables)


def wrapped(strategy: Any) -> dict[str, Any]:
    """Trains with optimizers that wrap others, and are made outside of the scope."""
    optimizers = keras.optimizers

    def momentum() -> Any:
        return optimizers.SGD(1e-4, 0.9)

    cases = {"plain": momentum(), "own": Wrapper(momentum())}
    if hasattr(optimizers, "MultiOptimizer"):
        by_name = optimizers.OptimizerMap(momentum(), {".*bias": momentum()})
        cases["map"] = optimizers.MultiOptimizer(by_name)
        of_function = momentum()
        cases["function"] = optimizers.MultiOptimizer(lambda _: of_function)
    found = {}
    for name, optimizer in cases.items():
        model = compiled(strategy, [])
        model.compile(optimizer, "mse")
        trained(model)
        found[name] = [float(np.sum(weight)) for weight in model.weights]
    return found


def main() -> None:
    backup = task.ARGUMENTS["backup_workers"]
    strategy = task.sync_replicas()
    if backup:
        try:
            recurrent(strategy)
            results: dict[str, Any] = {"error": ""}
        except ValueError as e:
            results = {"error": str(e)}
        results["metrics"] = metrics(strategy)
    else:
        results = {
            "logs": logs(strategy),
            "metrics": metrics(strategy),
            "kept": kept(strategy),
            "recurrent": recurrent(strategy),
            "masked": masked(strategy),
            "folds": folds(strategy),
            "wrapped": wrapped(strategy),
        }
    task.write(strategy.worker_index, results)


main()
