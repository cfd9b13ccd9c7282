"""Trains while worker 1 reads slowly, and notes who has waited for input."""

import time
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

BATCH_SIZE, STEPS, PAUSE_SECONDS = 8, 30, 0.12
strategy = task.sync_replicas()


def load(index: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    def read() -> np.int64:
        time.sleep(PAUSE_SECONDS if strategy.worker_index else 0.0)
        return np.int64(0)

    with tf.control_dependencies([tf.numpy_function(read, [], tf.int64)]):
        return tf.fill((BATCH_SIZE, 2), tf.cast(index, tf.float32)), tf.zeros((BATCH_SIZE, 1))


def data() -> tf.data.Dataset:
    return tf.data.Dataset.range(STEPS).map(load)


def model(**options: Any) -> keras.Model:
    with strategy.scope():
        made = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        made.compile(keras.optimizers.SGD(0.0), "mse", **options)
    return made


def shares(before: Any, after: Any) -> list[float]:
    """Returns which part of its steps each worker has waited for input between two reports."""
    waited = [a.input_seconds - b.input_seconds for a, b in zip(after, before, strict=True)]
    steps = [a.step_seconds - b.step_seconds for a, b in zip(after, before, strict=True)]
    return [w / s for w, s in zip(waited, steps, strict=True)]


def loop() -> None:
    trained = model()

    @tf.function
    def step(x: tf.Tensor, y: tf.Tensor) -> None:
        def replica_step(x: tf.Tensor, y: tf.Tensor) -> None:
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(trained(x) - y))
            weights = trained.trainable_variables
            trained.optimizer.apply(tape.gradient(loss, weights), weights)

        strategy.run(replica_step, args=(x, y))

    for x, y in strategy.experimental_distribute_dataset(data()):
        step(x, y)


def main() -> None:
    results: dict[str, Any] = {}
    known = [tf_syncdist.observability.reports.WorkerReport(w, *[0] * 6) for w in range(2)]
    history = model().fit(data(), verbose=0, callbacks=[tf_syncdist.callbacks.JobReport()]).history
    results["history"] = history["job_input_worker"] + history["job_input_share"]
    for case in ("fit", "several_steps", "loop"):
        if case == "several_steps":
            model(steps_per_execution=5).fit(data(), verbose=0)
        elif case == "loop":
            loop()
        # What the others have done last may still be on its way.
        task.meet(strategy, case)
        time.sleep(0.5)
        found = strategy.report().workers
        results[case] = shares(known, found)
        known = found
        task.meet(strategy, f"after_{case}")
    task.write(strategy.worker_index, results)


main()
