"""Takes each strategy through ordinary Keras features, on CPUs or on simulated GPUs."""

import contextlib
import io
import sys
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf
from keras import callbacks, layers

import tf_syncdist

GPU = sys.modules.get("simulated_gpu")
X = np.random.default_rng(0).normal(size=(128, 4)).astype("float32")
Y = X.sum(axis=1, keepdims=True)
OPTIONS = {"batch_size": 8, "verbose": 0}
PATIENCE = {"connect_timeout_seconds": 200.0, "timeout_seconds": 200.0, "detection_seconds": 60.0}


@contextlib.contextmanager
def observed(result: dict[str, Any], name: str) -> Iterator[None]:
    """Records how many XLA functions the GPUs execute, and any input in the wrong memory."""
    if GPU:
        GPU.take_events()
    yield
    if GPU:
        events = GPU.take_events(keep_recording=False)
        result[f"xla_in_{name}"] = sum(event.kind == "xla" for event in events)
        result.setdefault("misplaced", []).extend(e for e in events if e.kind.startswith("not_"))


class Lockstep(callbacks.Callback):
    """Lets the workers start each step together."""

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        meet()


def create(*hidden: layers.Layer, **options: Any) -> keras.Model:
    keras.utils.set_random_seed(1)
    options.setdefault("jit_compile", "auto" if GPU else True)
    with strategy.scope():
        output = layers.Dense(1, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((4,)), *hidden, output])
        model.compile(keras.optimizers.SGD(0.04, momentum=0.1), "mse", **options)
    return model


def train(model: keras.Model, **options: Any) -> dict[str, Any]:
    result: dict[str, Any] = {"epochs": []}
    recorder = callbacks.LambdaCallback(lambda epoch, _: result["epochs"].append(epoch))
    options["callbacks"] = [recorder, *options.get("callbacks", ())]
    if name not in ("SyncReplicasStrategy", "ModelAveragingStrategy"):
        # How much asynchronous workers learn would otherwise depend on their relative speed.
        options["callbacks"] = [Lockstep(), *options["callbacks"]]
    with observed(result, "fit"):
        result["history"] = model.fit(X, Y, **({"epochs": 2} | OPTIONS | options)).history
    # Asynchronous workers must not change the shared model while another worker reads it.
    strategy.synchronize()
    meet()
    result["weights"] = np.concatenate([w.ravel() for w in model.get_weights()]).tolist()
    result["error"] = float(np.mean((model(X).numpy() - Y) ** 2) / np.mean(Y**2))
    return result


def meet() -> None:
    meetings.append(None)
    task.meet(strategy, f"meeting-{len(meetings)}", seconds=300)


def default() -> dict[str, Any]:
    return train(create())


def workflow() -> dict[str, Any]:
    """Two `fit` calls with validation and callbacks, then inference, saving and loading."""
    model = create(layers.BatchNormalization(), metrics=["mae"])
    given = [
        callbacks.ModelCheckpoint(f"{name}-best.keras", save_best_only=True),
        callbacks.EarlyStopping(patience=5, restore_best_weights=True),
        callbacks.LearningRateScheduler(lambda epoch: 0.04 / (1 + epoch)),
        callbacks.CSVLogger(f"{name}.csv", append=True),
    ]
    train(model, validation_data=(X, Y), callbacks=given)
    meet()
    result = train(model, validation_data=(X, Y), callbacks=given[2:], epochs=3, initial_epoch=2)
    with observed(result, "evaluate"):
        result["loss"] = model.evaluate(X, Y, **OPTIONS)[0]
    with observed(result, "predict"):
        result["predicted"] = model.predict(X, **OPTIONS).tolist()
    result["divided_loss"] = strategy.evaluate(model, X, Y, **OPTIONS)[0]
    result["divided_predicted"] = strategy.predict(model, X, **OPTIONS).tolist()
    model.save(f"{name}.keras")
    expected = keras.saving.load_model(f"{name}.keras")(X).numpy()
    return result | {"expected": expected.tolist(), "mse": float(np.mean((expected - Y) ** 2))}


def mixed_precision() -> dict[str, Any]:
    keras.config.set_dtype_policy("mixed_float16")
    model = create()
    keras.config.set_dtype_policy("float32")
    assert isinstance(model.optimizer, keras.optimizers.LossScaleOptimizer)
    return train(model, epochs=4)


def resumed() -> dict[str, Any]:
    def interrupt(epoch: int, logs: Any) -> None:
        if epoch == 1:
            meet()
            raise InterruptedError

    def backup() -> callbacks.Callback:
        return tf_syncdist.callbacks.BackupAndRestore(f"{name}-backup")

    for more in ([callbacks.LambdaCallback(on_epoch_begin=interrupt)], []):
        with contextlib.suppress(InterruptedError):
            result = train(create(), epochs=3, callbacks=[backup(), *more])
        meet()
    return result


def frozen() -> dict[str, Any]:
    return train(create(layers.Dense(4, kernel_initializer="identity", trainable=False)))


def through_python() -> dict[str, Any]:
    """Only the inference steps have an operation that XLA cannot compile."""

    class Copy(layers.Layer):
        def call(self, x: tf.Tensor, training: bool = False) -> tf.Tensor:
            if training:
                return x
            return tf.ensure_shape(tf.numpy_function(np.copy, [x], x.dtype), x.shape)

    return train(create(Copy()), validation_data=(X, Y))


def ordered(jit_compile: Any) -> dict[str, Any]:
    """Also records how much memory the last GPU needs beyond its variables."""
    model = create(
        layers.RepeatVector(1000),
        layers.Dense(4, kernel_initializer="identity"),
        layers.GlobalAveragePooling1D(),
        jit_compile=jit_compile,
    )
    device = tf.config.list_logical_devices("GPU")[-1].name
    tf.config.experimental.reset_memory_stats(device)
    result = train(model, shuffle=False)
    memory = tf.config.experimental.get_memory_info(device)
    return result | {"temporary_bytes": memory["peak"] - memory["current"]}


CASES = {
    f.__name__: f for f in (default, workflow, mixed_precision, resumed, frozen, through_python)
}
CASES |= {"compiled": lambda: ordered("auto"), "uncompiled": lambda: ordered(False)}
results: dict[str, Any] = {}
meetings: list[None] = []
for name, cases in task.ARGUMENTS["cases"].items():
    # These tiny batches would be synchronized, which rules out XLA.
    own = {"synchronize_batch_norm": False} if name == "SyncReplicasStrategy" else {}
    strategy, results[name] = getattr(tf_syncdist, name)(**PATIENCE, **own), {}
    for case in cases:
        print(name, case)
        with contextlib.redirect_stderr(io.StringIO()) as messages:
            results[name][case] = CASES[case]() | {"messages": messages.getvalue()}
        meet()
    strategy.close()
task.write(strategy.worker_index, results)
