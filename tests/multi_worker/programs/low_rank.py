"""Trains with low-rank compression. The inputs have rank 3, so rank 4 loses only rounding."""

import contextlib
import os
import signal
import time
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf
from keras import layers

import tf_syncdist
from tf_syncdist.tf_internals.variables import is_compression_state

task.ARGUMENTS.setdefault("options", {}).setdefault(
    "compression", tf_syncdist.LowRankCompression(4)
)
task.ARGUMENTS["options"]["bucket_bytes"] = None

import beside_plain  # noqa: E402 - it creates the strategy
from beside_plain import STRATEGY, fit, scope, trained  # noqa: E402

RANDOM = np.random.default_rng(0)
# The last batch has one example, so a worker has none.
X = (RANDOM.normal(size=(17, 3)) @ RANDOM.normal(size=(3, 32)) / 2).astype("float32")
Y = RANDOM.normal(size=(17, 1)).astype("float32")
FULL_X = RANDOM.normal(size=(1024, 32)).astype("float32")
FULL_Y = FULL_X @ RANDOM.normal(size=(32, 32)).astype("float32")


def sgd(**options):
    return lambda: keras.optimizers.SGD(0.02, momentum=0.5, **options)


def network(optimizer=None, kind=keras.Sequential, **options):
    with scope():
        model = kind([keras.Input((32,)), layers.Dense(24, "tanh"), layers.Dense(1)])
        model.compile((optimizer or sgd())(), "mse", **options)
    return model


def with_traffic(result):
    plans = STRATEGY._controller.all_reduces.last_plans if STRATEGY else []
    # The last tensor may be the increments of metrics. By themselves, they follow a placeholder.
    specs = (plan.specs if plan.increments_bucket is None else plan.specs[:-1] for plan in plans)
    sizes = (sum(spec.elements for spec in each) for each in specs)
    return result | {"sent": [size for size in sizes if size > 1]}


def train(*args, **options):
    return with_traffic(fit(network(*args, **options), X, Y, batch_size=8))


class Clips(keras.Sequential):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = self.compute_loss(y=data[1], y_pred=self(data[0]))
        gradients = tape.gradient(loss, self.trainable_variables)
        self.optimizer.apply(tf.clip_by_global_norm(gradients, 0.5)[0], self.trainable_variables)
        return {"loss": loss}


def table():
    """The idle worker replays with dense zeros for a table that clipping has made dense."""
    with scope():
        embedding = layers.Embedding(64, 32)
        model = keras.Sequential([keras.Input((), dtype="int32"), embedding, layers.Dense(24)])
        model.compile(sgd(clipnorm=10.0)(), "mse")
    return with_traffic(fit(model, np.arange(5), X[:5, :24], batch_size=4))


def regression(*middle, learning_rate=1.5):
    with scope():
        model = keras.Sequential([keras.Input((32,)), *middle, layers.Dense(32)])
        model.compile(keras.optimizers.SGD(learning_rate), "mse")
    return model


def solved(model, epochs=5, **options):
    model.fit(FULL_X, FULL_Y, batch_size=64, epochs=epochs, verbose=0, **options)
    error = np.mean((model(FULL_X).numpy() - FULL_Y) ** 2) / np.mean(FULL_Y**2)
    return trained(model, {}) | {"error": float(error), **STRATEGY.local_report()._asdict()}


def straggler():
    pause = task.FallsBehind(0.01 * (STRATEGY.worker_index == 2), STRATEGY)
    # The late worker may contribute an old error at any time, which small steps keep harmless.
    return solved(regression(pause, learning_rate=0.5), epochs=20)


def has_state():
    alive = STRATEGY._worker.registry.alive()
    return any(np.any(variable) for variable in filter(is_compression_state, alive))


def resumed():
    model, states = regression(), []

    def on_epoch_begin(epoch, _):
        if epoch == 2:
            states.append(has_state())
            if len(states) == 1:
                raise InterruptedError

    for _ in range(2):
        interrupt = keras.callbacks.LambdaCallback(on_epoch_begin=on_epoch_begin)
        callbacks = [tf_syncdist.callbacks.BackupAndRestore("backup"), interrupt]
        with contextlib.suppress(InterruptedError):
            return solved(model, callbacks=callbacks) | {"states": states}


def rolled_back():
    """Restores the weights after an explosion, and then assigns them after every step."""
    model = regression()
    weights = model.get_weights()
    model.fit(FULL_X[:192], 1e12 * FULL_Y[:192], batch_size=64, verbose=0)
    model.set_weights(weights)
    # This rollback follows the previous one after a single step.
    model.fit(FULL_X[:64], 1e12 * FULL_Y[:64], batch_size=64, verbose=0)
    model.set_weights(weights)
    assigns = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: model.set_weights(model.get_weights())
    )
    errors = [solved(model, callbacks=[assigns])["error"]]
    # The callback must not preserve the error of another explosion.
    model.fit(FULL_X[:192], 1e12 * FULL_Y[:192], batch_size=64, verbose=0, callbacks=[assigns])
    model.set_weights(weights)
    result = solved(model, callbacks=[assigns])
    result["error"] = float(np.max([*errors, result["error"]]))
    state = STRATEGY.extended.tracer._compressor.state_of(
        model.optimizer, model.weights[0].value, ""
    )
    return result | {"has_error": bool(np.any(state.error))}


def restarted():
    """Trains until worker 1 has been killed, and has contributed 80 steps since its restart."""
    model, marker = regression(), Path("killed")
    is_restarted = marker.exists()

    def on_epoch_end(epoch, _):
        if STRATEGY.worker_index == 1 and not is_restarted:
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if is_restarted and STRATEGY.local_report().contributed > 80:
            model.stop_training = True
        time.sleep(0.2 * STRATEGY.is_chief)

    callback = keras.callbacks.LambdaCallback(on_epoch_end=on_epoch_end)
    return solved(model, epochs=1500, callbacks=[callback])


def slow_link():
    pause = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: time.sleep(0.1))
    with scope():
        model = keras.Sequential([keras.Input((512,)), layers.Dense(512)])
        model.compile("sgd", "mse")
    model.fit(np.ones((16, 512)), np.ones((16, 512)), batch_size=2, verbose=0, callbacks=[pause])
    return STRATEGY.report().timing._asdict()


beside_plain.main(
    {
        "xla_executions": lambda: train(jit_compile=True, steps_per_execution=2),
        "eager": lambda: train(run_eagerly=True),
        "accumulation": lambda: train(sgd(gradient_accumulation_steps=2, global_clipnorm=0.5)),
        "loss_scaling": lambda: train(lambda: keras.optimizers.LossScaleOptimizer(sgd()())),
        "changed_gradients": lambda: train(kind=Clips),
        "table": table,
        "straggler": straggler,
        "resumed": resumed,
        "rolled_back": rolled_back,
        "restarted": restarted,
        "slow_link": slow_link,
    }
)
