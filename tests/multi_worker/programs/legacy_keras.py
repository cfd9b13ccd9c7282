"""Trains models of legacy Keras in a custom loop and with `fit`."""

from typing import Any

import numpy as np
import task
import tensorflow as tf
import tf_keras

import tf_syncdist

BACKUP_WORKERS, STEPS = task.ARGUMENTS["backup_workers"], 12
x = np.random.RandomState(1).randn(48, 4).astype("float32")
y = x[:, :2] - x[:, 2:]

strategy = tf_syncdist.SyncReplicasStrategy(
    backup_workers=BACKUP_WORKERS, **task.patience(BACKUP_WORKERS)
)
worker = strategy.worker_index
slow = BACKUP_WORKERS and worker == 1
pause = task.FallsBehind(0.05 if slow else 0.0, strategy)
alone = task.with_plain_iterator(tf.distribute.OneDeviceStrategy("/cpu:0"))
results: dict[str, Any] = {}


def made(scope: Any, normalises: bool = True) -> Any:
    with scope:
        layers = tf_keras.layers
        first = layers.BatchNormalization(momentum=0.5) if normalises else layers.Flatten()
        model = tf_keras.Sequential([layers.InputLayer((4,)), first, layers.Dense(2)])
        model.layers[-1].set_weights([np.full((4, 2), 0.5), np.zeros(2)])
        model.compile(tf_keras.optimizers.Adam(0.05), "mse", metrics=["mae"])
        model.optimizer.build(model.trainable_variables)
    return model


def replica_step(model: Any, replicas: int, wait: bool = False) -> None:
    data = pause.call(tf.constant(x[:8]), training=wait)
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(model(data) ** 2) / replicas
    gradients = tape.gradient(loss, model.trainable_variables)
    model.optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))


def loop() -> None:
    model, expected = made(strategy.scope()), made(alone.scope())
    try:
        replica_step(model, 1)
    except ValueError as e:
        results["no_run"] = str(e)

    @tf.function
    def step() -> None:
        strategy.run(replica_step, (model, strategy.num_replicas_in_sync, True))

    for _ in range(STEPS):
        step()
        # All workers have the same batch, so this is what one process makes of it.
        replica_step(expected, 1)
    results["loop"] = {
        "sha256": tf_syncdist.variables_sha256([*model.variables, *model.optimizer.variables]),
        "weights": model.get_weights()[-2].tolist(),
        "expected": expected.get_weights()[-2].tolist(),
        "report": strategy.local_report()._asdict(),
    }


def fitted(model: Any, data: tuple, **options: Any) -> dict[str, Any]:
    history = model.fit(*data, epochs=3, verbose=0, **options).history
    return {
        "history": history,
        "evaluated": model.evaluate(x, y, verbose=0),
        "predicted": model.predict(x, verbose=0).tolist(),
    }


def fit() -> None:
    dataset = tf.data.Dataset.from_tensor_slices((x, y)).batch(12)
    arrays = {"batch_size": 12, "shuffle": False, "validation_data": (x[:9], y[:9])}
    for name, data, options in (("arrays", (x, y), arrays), ("dataset", (dataset,), {})):
        # Each worker normalises by its own piece of a batch, unlike one process.
        normalises = name == "dataset"
        model = made(strategy.scope(), normalises)
        results[name] = fitted(model, data, **options)
        if not (normalises or BACKUP_WORKERS):
            results[name]["expected"] = fitted(made(alone.scope(), normalises), data, **options)
        results[name]["sha256"] = tf_syncdist.variables_sha256(
            [*model.variables, *model.optimizer.variables]
        )


def stopped() -> None:
    class Stop(tf_keras.callbacks.Callback):
        """Wishes on one worker that training stops."""

        def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
            self.model.stop_training = worker == 0 and epoch == 1

    model = made(strategy.scope())
    history = model.fit(x, y, batch_size=12, epochs=9, verbose=0, callbacks=[Stop()])
    results["stopped_after"] = len(history.epoch)
    results["trained_again"] = len(model.fit(x, y, batch_size=12, epochs=2, verbose=0).epoch)


loop()
fit()
stopped()
task.write(worker, results)
