"""Trains with scaled losses while the gradients of worker 1 overflow in some of its runs."""

import time
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

BATCH_SIZE = 8
STEPS = 16
GROWTH_STEPS = 4
INITIAL_SCALE = 2.0**10
SOME = (2, 5, 6, 13)


class Overflows(keras.layers.Layer):
    """Lets gradients overflow in some of the runs that are computed, which begin with a pause.

    Args:
        runs: In which.
        pause: How long it is, in seconds.
        strategy: If set, this worker also waits until the job is several rounds ahead.
    """

    def __init__(self, runs: tuple[int, ...], pause: float, strategy: Any) -> None:
        super().__init__(dtype="float32")
        self.runs = runs
        self.pause = pause
        self.job = strategy
        self.run = -1

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        if not training or not self.runs:
            return inputs

        def begin() -> np.int64:
            self.run += 1
            if self.run in self.runs:
                time.sleep(self.pause)
            # By the third computed step, all workers have started.
            if self.job is not None and self.run >= 2:
                left = STEPS - self.job.local_report().rounds % STEPS
                task.fall_behind(self.job, min(4, left))
            return np.int64(0)

        def factor() -> np.float32:
            return np.float32(np.inf if self.run in self.runs else 1.0)

        @tf.custom_gradient
        def identity(value: tf.Tensor) -> tuple:
            def gradient(upstream: tf.Tensor) -> tf.Tensor:
                return upstream * tf.reshape(tf.numpy_function(factor, [], tf.float32), ())

            with tf.control_dependencies([tf.numpy_function(begin, [], tf.int64)]):
                return tf.identity(value), gradient

        return identity(inputs)


def pause_after_overflow_check(strategy: Any, seconds: float) -> None:
    """Delays the use of gradients that are known to be finite.

    An optimizer subclass could do that too, but its steps would not be replayed.
    """
    tracer = strategy.extended.tracer

    def all_finite(*args: Any) -> tf.Tensor:
        finite = type(tracer).all_finite(tracer, *args)
        with tf.control_dependencies([finite]):
            return task.slowly(finite, seconds)

    tracer.all_finite = all_finite


class Record(keras.callbacks.Callback):
    """Notes the state of the optimizer after every run."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[list[float]] = []

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        optimizer = self.model.optimizer
        parts = (optimizer.dynamic_scale, optimizer.step_counter, optimizer.iterations)
        self.seen.append([float(p.numpy()) for p in parts])


def cases() -> dict[str, dict[str, Any]]:
    """Returns what to train with, by name."""
    if not task.ARGUMENTS["backup_workers"]:
        return {
            "graph": {"runs": SOME},
            "accumulation": {"runs": SOME, "accumulate": 2},
        }
    everywhere = tuple(range(STEPS))
    return {
        "slow": {"runs": everywhere, "pause": 0.15, "falls_behind": True},
        # Worker 1's values would come between worker 0's word that all is finite, for which they
        # are late, and worker 0's own values. They must not be in the sum of the next run either.
        "between_accumulation": {
            "runs": everywhere[::2],
            "pause": 0.2,
            "apply": 0.4,
            "accumulate": 2,
        },
    }


def train(strategy: Any, number: int, case: dict[str, Any]) -> dict[str, Any]:
    slow = strategy.worker_index == 1
    keras.utils.set_random_seed(number)
    random = np.random.RandomState(number)
    x = random.randn(BATCH_SIZE * STEPS, 6).astype("float32")
    y = (x[:, :3] * x[:, 3:]).astype("float32")
    keras.config.set_dtype_policy("mixed_float16")
    with strategy.scope():
        hidden = inputs = keras.Input((6,))
        hidden = keras.layers.Dense(8, activation="tanh")(hidden)
        job = strategy if case.get("falls_behind") else None
        hidden = Overflows(case["runs"] if slow else (), case.get("pause", 0.0), job)(hidden)
        model = keras.Model(inputs, keras.layers.Dense(3, dtype="float32")(hidden))
        sgd = keras.optimizers.SGD(
            0.05, momentum=0.9, gradient_accumulation_steps=case.get("accumulate")
        )
        if strategy:
            pause_after_overflow_check(strategy, 0.0 if slow else case.get("apply", 0.0))
        optimizer = keras.optimizers.LossScaleOptimizer(sgd, INITIAL_SCALE, GROWTH_STEPS)
        model.compile(optimizer, "mse")
    keras.config.set_dtype_policy("float32")
    record = Record()
    counts = task.Counts(strategy)
    start = [w.copy() for w in model.get_weights()]
    model.fit(x, y, batch_size=BATCH_SIZE, shuffle=False, verbose=0, callbacks=[record])
    state = [v for v in optimizer.variables if "gradient_accumulator" not in v.path]
    return {
        "seen": record.seen,
        "skipped": strategy.report().examples[-1].nonfinite / BATCH_SIZE,
        "finite": all(bool(np.all(np.isfinite(w))) for w in model.get_weights()),
        "moved": max(
            float(np.max(np.abs(a - b))) for a, b in zip(start, model.get_weights(), strict=True)
        ),
        "weights_sha256": tf_syncdist.variables_sha256(model.trainable_variables),
        "optimizer_sha256": tf_syncdist.variables_sha256(state),
        **counts.read(),
    }


def main() -> None:
    strategy = task.sync_replicas()
    results = {}
    for number, (name, case) in enumerate(cases().items()):
        results[name] = train(strategy, number, case)
        task.meet(strategy, f"after_{name}")
    task.write(strategy.worker_index, results)


main()
