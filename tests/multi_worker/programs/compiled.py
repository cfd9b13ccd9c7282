"""Trains models whose forward and backward pass XLA compiles, where it can."""

import contextlib
import io
import sys
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf
from tensorflow.python.ops.control_flow_util import GraphOrParentsInXlaContext

import tf_syncdist

L = keras.layers
WORDS = np.random.RandomState(0).randint(0, 20, (256, 6)).astype("int32")
Y = WORDS[:, :1].astype("float32") / 20
IS_LATE = int(task.ARGUMENTS["strategy"] == "late")


class Seen(L.Layer):
    """Takes note of whether XLA compiles the last function that was traced."""

    compiled = False

    def __init__(self) -> None:
        super().__init__()
        self.supports_masking = True

    def call(self, inputs: tf.Tensor) -> tf.Tensor:
        Seen.compiled = GraphOrParentsInXlaContext(tf.compat.v1.get_default_graph())
        return inputs


class ThroughPython(L.Layer):
    """XLA cannot compile it."""

    def call(self, inputs: tf.Tensor) -> tf.Tensor:
        constant = tf.stop_gradient(inputs)
        zeros = tf.numpy_function(np.zeros_like, [constant], tf.float32, stateful=False)
        return inputs + tf.ensure_shape(zeros, inputs.shape)


class FallsBehind(keras.callbacks.Callback):
    """Lets this worker be late for some rounds."""

    def on_train_batch_begin(self, batch: int, logs: dict | None = None) -> None:
        if self.params["steps"] > 4 and batch == 4:
            task.fall_behind(strategy)


class UsesWeightsAfterwards(keras.Sequential):
    """Returns what the update has made of a weight."""

    def train_step(self, data: Any) -> dict[str, Any]:
        return {**super().train_step(data), "bias": self.layers[-1].bias[0]}


def trained(
    *more: L.Layer,
    kind: type = keras.Sequential,
    jit_compile: Any = True,
    evaluates: bool = False,
) -> dict[str, Any]:
    keras.utils.set_random_seed(1)
    layers = [L.Embedding(20, 4), L.Flatten(), L.Dense(8, "relu"), L.BatchNormalization()]
    with strategy.scope():
        model = kind([keras.Input((6,), dtype="int32"), *layers, Seen(), *more, L.Dense(1)])
        model.compile(
            keras.optimizers.SGD(0.05, momentum=0.9),
            "mse",
            metrics=["mae"],
            jit_compile=jit_compile,
        )
    late = IS_LATE and strategy.worker_index == 1
    history = model.fit(
        WORDS,
        Y,
        # With fewer examples per worker, synchronized batch normalization would rule out XLA.
        batch_size=32,
        epochs=2,
        shuffle=False,
        verbose=0,
        callbacks=[FallsBehind()] if late else [],
    )
    found = {"loss": history.history["loss"], "mae": history.history["mae"]}
    # What evaluate traces is another function.
    found["compiled"] = Seen.compiled
    if evaluates:
        found["tested"] = model.evaluate(WORDS, Y, verbose=0)
    found["weights"] = [w.tolist() for w in model.get_weights()]
    found["sha256"] = tf_syncdist.variables_sha256(model.variables)
    return found


def masked(jit_compile: bool) -> dict[str, Any]:
    """Trains on texts of which the first worker has the longer ones."""
    keras.utils.set_random_seed(1)
    words = WORDS * (np.arange(6) < 6 - np.arange(len(WORDS))[:, None] % 16 // 3)
    with strategy.scope():
        layers = [L.Embedding(20, 4, mask_zero=True), Seen(), L.Dense(20, "softmax")]
        model = keras.Sequential([keras.Input((6,), dtype="int32"), *layers])
        model.compile("sgd", "sparse_categorical_crossentropy", jit_compile=jit_compile)
    history = model.fit(words, WORDS[::-1], batch_size=16, shuffle=False, verbose=0).history
    weights = [w.tolist() for w in model.get_weights()]
    return {"compiled": Seen.compiled, "weights": weights, "loss": history["loss"]}


def loop() -> dict[str, Any]:
    """Trains as docs/gpus.md says, with what computes the gradients compiled."""
    with strategy.scope():
        model = keras.Sequential([keras.Input((6,)), Seen(), L.Dense(1)])
        optimizer = keras.optimizers.Adam(0.01)
        optimizer.build(model.trainable_variables)

    @tf.function(jit_compile=True)
    def gradients_of(x: tf.Tensor, y: tf.Tensor) -> Any:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum((model(x) - y) ** 2) / 16
        return loss, tape.gradient(loss, model.trainable_variables)

    @tf.function
    def step(x: tf.Tensor, y: tf.Tensor) -> Any:
        def replica_step(x: tf.Tensor, y: tf.Tensor) -> Any:
            loss, gradients = gradients_of(x, y)
            optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
            return loss

        return strategy.run(replica_step, args=(x, y))

    data = tf.data.Dataset.from_tensor_slices((WORDS.astype("float32"), Y)).batch(16)
    losses = [float(step(*batch)) for batch in strategy.experimental_distribute_dataset(data)]
    assert losses[-1] < losses[0]
    return {"compiled": Seen.compiled, "sha256": tf_syncdist.variables_sha256(model.variables)}


def heard(train: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Returns what a function returns, with what was said on stderr meanwhile."""
    said = io.StringIO()
    with contextlib.redirect_stderr(said):
        found = train()
    print(said.getvalue(), file=sys.stderr)
    return found | {"said": [s for s in said.getvalue().splitlines() if "XLA" in s]}


strategy = tf_syncdist.SyncReplicasStrategy(IS_LATE, **task.patience(IS_LATE))
CASES: dict[str, Callable[[], dict[str, Any]]] = {
    "compiled": lambda: trained(evaluates=not IS_LATE),
    "uncompiled": lambda: trained(jit_compile=False, evaluates=True),
    "through_python": lambda: trained(ThroughPython(name="outside")),
    "on_worker_1": lambda: trained(*[ThroughPython()] * strategy.worker_index),
    "loop": loop,
    "masked": lambda: masked(jit_compile=True),
    "masked_uncompiled": lambda: masked(jit_compile=False),
    "afterwards": lambda: trained(kind=UsesWeightsAfterwards),
}
results: dict[str, Any] = {name: heard(CASES[name]) for name in task.ARGUMENTS["cases"]}
results["replayed"] = strategy.local_report().replayed
task.write(strategy.worker_index, results)
