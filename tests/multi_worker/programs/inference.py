"""Calls `strategy.evaluate` and `strategy.predict`, and compares them with plain Keras."""

import functools
import os
import signal
from collections.abc import Callable
from typing import Any
from unittest import mock

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.cluster import limits
from tf_syncdist.strategies.inference import windows
from tf_syncdist.transport.collectives import chunks

# Small inputs then take several windows.
windows._WINDOW_BATCHES = 2

if devices := task.ARGUMENTS.get("devices"):
    (cpu,) = tf.config.list_physical_devices("CPU")
    logical = [tf.config.LogicalDeviceConfiguration()] * devices
    tf.config.set_logical_device_configuration(cpu, logical)

PATIENCE = {"connect_timeout_seconds": 100.0, "timeout_seconds": 150.0, "detection_seconds": 60.0}
KIND = getattr(tf_syncdist, task.ARGUMENTS.get("strategy", "SyncReplicasStrategy"))
strategy = KIND(**PATIENCE | task.ARGUMENTS.get("options", {}))
WORKER = strategy.worker_index
RNG = np.random.default_rng(0)
X, Y, WEIGHTS = RNG.random((83, 4)), RNG.integers(0, 2, (83, 1)), RNG.random(83)
BATCHES = [(X[i : i + 8], Y[i : i + 8]) for i in range(0, 83, 8)]
results: dict[str, Any] = {"replicas": strategy.num_replicas_in_sync}
on_batch = mock.Mock()


class Counted(keras.layers.Layer):
    def call(self, inputs: tf.Tensor) -> tf.Tensor:
        # Keras 3.10 reads the input in the graph, and starts one more step when it has ended.
        with tf.control_dependencies(tf.nest.flatten(inputs, expand_composites=True)):
            return task.after(inputs, on_batch)


class Batches(keras.utils.PyDataset):
    def __len__(self) -> int:
        return len(BATCHES)

    def __getitem__(self, index: int) -> Any:
        return BATCHES[index]


class Largest(keras.metrics.Metric):
    def __init__(self) -> None:
        super().__init__(name="own")
        self.value = self.add_variable((), "zeros", name="value")

    def update_state(self, y_true: Any, y_pred: Any, sample_weight: Any = None) -> None:
        self.value.assign(tf.maximum(self.value, tf.reduce_max(y_pred)))

    def result(self) -> Any:
        return self.value + 0


class Last(Largest):
    def update_state(self, y_true: Any, y_pred: Any, sample_weight: Any = None) -> None:
        self.value.assign(tf.reduce_max(y_pred))


class Applies(keras.Model):
    def __init__(self, function: Callable) -> None:
        super().__init__()
        self.counted, self.function = Counted(), function

    def call(self, inputs: Any) -> Any:
        return self.function(tf.nest.map_structure(self.counted, inputs))


def auc() -> keras.Metric:
    return keras.metrics.AUC(name="auc")


def classifier(metric: Callable = Largest, **options: Any) -> keras.Model:
    dense = keras.layers.Dense(1, "sigmoid", kernel_initializer=keras.initializers.HeNormal(1))
    layers = [Counted(), keras.layers.BatchNormalization(), keras.layers.Dropout(0.1), dense]
    model = keras.Sequential([keras.Input((4,)), *layers])
    metrics = ["accuracy", metric()]
    model.compile("sgd", "binary_crossentropy", metrics=metrics, **options)
    return model


def pair(build: Callable, *args: Any, **kwargs: Any) -> tuple[keras.Model, keras.Model]:
    """Returns a model of the strategy, and the same model in plain Keras."""
    with strategy.scope():
        model = build(*args, **kwargs)
    return model, build(*args, **kwargs)


def difference(found: Any, expected: Any) -> str:
    try:
        tf.nest.assert_same_structure(found, expected, expand_composites=True)
        leaves = (tf.nest.flatten(v, expand_composites=True) for v in (found, expected))
        for one, other in zip(*leaves, strict=True):
            assert type(one) is type(other), (type(one), type(other))
            a, b = np.asarray(one), np.asarray(other)
            assert (a.dtype, a.shape) == (b.dtype, b.shape), (a, b)
            if a.dtype.kind == "f":
                np.testing.assert_allclose(a, b, rtol=1e-5)
            else:
                np.testing.assert_array_equal(a, b)
    except (AssertionError, TypeError, ValueError) as error:
        return repr(error)
    return ""


def compare(method: str, name: str, models: tuple, x: Any, **arguments: Any) -> None:
    """Records the difference from plain Keras, and how many batches this worker has computed."""
    model, plain = models
    data = x if callable(x) else lambda: x
    arguments = {"verbose": 0} | arguments
    on_batch.reset_mock()
    found = getattr(strategy, method)(model, data(), **arguments)
    computed = on_batch.call_count
    on_batch.reset_mock(side_effect=True)
    plain.set_weights(model.get_weights())
    expected = getattr(plain, method)(data(), **arguments)
    results[f"{method} {name}"] = {
        "difference": difference(found, expected),
        "computed": computed,
        "batches": on_batch.call_count,
        "metrics": found if method == "evaluate" else None,
    }


evaluate, predict = functools.partial(compare, "evaluate"), functools.partial(compare, "predict")
MODELS = pair(classifier)


def both(name: str, x: Any, y: Any = None, models: tuple = MODELS, **arguments: Any) -> None:
    evaluate(name, models, x, y=y, **arguments)
    predict(name, models, x, **arguments)


def error_of(function: Callable, *args: Any, **kwargs: Any) -> str:
    try:
        function(*args, verbose=0, **kwargs)
    except Exception as error:  # noqa: BLE001 - the test checks its type
        return f"{type(error).__name__}: {error}"
    return ""


def arrays() -> None:
    both("arrays", X, Y, batch_size=8)


def inputs() -> None:
    dataset = tf.data.Dataset.from_tensor_slices((X, Y)).batch(8)
    both("one batch", X[:3], Y[:3])
    both("dataset", dataset.filter(lambda *_: True))
    both("steps", dataset.repeat(), steps=12)
    both("PyDataset", Batches)
    both("generator", lambda: (batch for batch in BATCHES))
    both("progress bar", X, Y, verbose=int(WORKER == 0))
    both("executions", X, Y, pair(classifier, auc, steps_per_execution=3), batch_size=8)
    evaluate("weighted", MODELS, X, y=Y, sample_weight=WEIGHTS, return_dict=True)
    with mock.patch.object(Counted, "call", side_effect=AssertionError("traced again")):
        both("without retracing", X, Y, batch_size=8)


def outputs() -> None:
    def nested(x: dict) -> dict:
        others = (x["a"] > 0.5, tf.strings.as_string(x["b"]), tf.cast(x["a"], tf.float16))
        return {"z": x["b"] + 2**60, "a": others, "scalar": tf.reduce_sum(x["a"])}

    def sequences() -> Any:
        return ((np.full((2, n, 3), n, np.float32),) for n in range(1, 6))

    predict("nested", pair(Applies, nested), {"a": X, "b": Y})
    predict("lengths", pair(Applies, tf.square), sequences)
    copies = chunks.CHUNK_BYTES // 20
    predict("chunks", pair(Applies, lambda x: tf.tile(x, [1, copies])), X)


def undivided() -> None:
    def recurrent() -> keras.Model:
        rnn = keras.layers.SimpleRNN(2, stateful=True)
        return keras.Sequential([keras.Input((4, 1), batch_size=8), Counted(), rnn])

    def noisy() -> keras.Model:
        x = keras.Input((4,))
        seed = keras.random.SeedGenerator(1)
        noise = keras.layers.Lambda(lambda v: keras.random.dropout(v, 0.5, seed=seed), (4,))
        return keras.Model(x, noise(Counted()(x)))

    predict("stateful", pair(recurrent), X[:32, :, None], batch_size=8)
    predict("random", pair(noisy), X)
    evaluate("last value", pair(classifier, Last), X, y=Y)
    examples = tf.data.Dataset.from_tensor_slices((X, Y))
    both("shuffled", lambda: examples.shuffle(83, seed=WORKER + 1).batch(8))
    changed = X.copy()
    changed[70, 1] += WORKER
    both("one other value", changed, Y, batch_size=8)
    both("other length", X[: 48 + WORKER], Y[: 48 + WORKER], batch_size=8)
    watches = keras.callbacks.LambdaCallback(on_predict_batch_end=lambda *_, **__: None)
    predict("callback", MODELS, X, callbacks=[watches] if WORKER == 1 else None)
    weights = MODELS[0].get_weights()
    MODELS[0].set_weights([w + WORKER for w in weights])
    both("other weights", X, Y)
    MODELS[0].set_weights(weights)

    def scaled() -> keras.Model:
        return keras.Sequential([keras.Input((4,)), Counted(), keras.layers.Rescaling(1 + WORKER)])

    predict("other setting", pair(scaled), X, batch_size=8)
    models = pair(classifier)
    for model in models:
        with model.distribute_strategy.scope():
            model.compile(loss=keras.losses.Huber(delta=0.1 + WORKER))
    evaluate("other loss", models, X, y=Y, batch_size=8)


def errors() -> None:
    model, plain = MODELS
    if WORKER == 1:
        on_batch.side_effect = [None, None, OSError("a broken disk")]
        results["own error"] = error_of(strategy.predict, model, X, batch_size=8)
        on_batch.side_effect = None
    else:
        predict("beside an error", MODELS, X, batch_size=8)
    lookup, _ = pair(lambda: keras.Sequential([keras.Input(()), keras.layers.Embedding(82, 2)]))
    results["bad id"] = error_of(strategy.predict, lookup, np.arange(83))
    results["no scope"] = error_of(strategy.evaluate, plain, X, Y)
    wide, _ = pair(Applies, lambda x: tf.tile(x, [1, 2**16]))
    with mock.patch.object(limits, "available_bytes", return_value=2**20):
        results["large arrays"] = error_of(strategy.predict, wide, X, batch_size=8)
        endless = tf.data.Dataset.from_tensors(X[:8]).repeat().filter(lambda _: True)
        results["endless"] = error_of(strategy.predict, wide, endless)
    both("after errors", X, Y)


def trained() -> None:
    model = MODELS[0]
    callback = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: both("in fit", X, Y))
    model.fit(X, Y, batch_size=24, epochs=2, verbose=0, callbacks=[callback])
    if WORKER == 0:
        model.evaluate(X, Y, verbose=0)
        model.predict(X, verbose=0)
    both("trained", X, Y, batch_size=8)


def one_sided() -> None:
    """Only one worker makes the call, while the other waits for it in `fit`."""
    model = MODELS[0]
    for caller in (0, 1):

        def call(name: str, caller: int = caller) -> None:
            if caller == WORKER:
                both(f"alone {name}", X + caller, Y)

        call("before fit")
        callback = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: call("in fit"))
        model.fit(X, Y, batch_size=24, epochs=2, verbose=0, callbacks=[callback])


def killed() -> None:
    method, victim = task.ARGUMENTS["kill"]
    if victim == WORKER:
        task.write(WORKER, results)
        on_batch.side_effect = lambda: os.kill(os.getpid(), signal.SIGKILL)
    compare(method, "killed", MODELS, lambda: (batch for batch in BATCHES))
    if victim == WORKER:
        # A backup worker that is still catching up may have got no batch.
        os.kill(os.getpid(), signal.SIGKILL)
    both("survivors", X, Y, batch_size=8)


for group in task.ARGUMENTS["groups"]:
    globals()[group]()
task.write(WORKER, results)
