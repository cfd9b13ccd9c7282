"""Trains until some workers come to a bad end; the others go on."""

import os
import pathlib
import signal
import time

import keras
import numpy as np
import task

import tf_syncdist

BATCH_SIZE = 30
STEPS = 20
# How workers end, by their index.
ENDS: dict[str, str] = task.ARGUMENTS["ends"]


def end_of(worker: str) -> pathlib.Path:
    """Returns the file in which a worker's process id is when it comes to its end."""
    return pathlib.Path(task.ARGUMENTS["directory"]) / f"ended-{worker}"


def has_ended(worker: str) -> bool:
    """Returns whether a worker has ended; who raises may be on its way still."""
    pid = end_of(worker).read_text() if end_of(worker).exists() else ""
    return bool(pid) and not (ENDS[worker] == "killed" and pathlib.Path(f"/proc/{pid}").exists())


class BadEnd(keras.callbacks.Callback):
    """Ends some workers in the middle of the second epoch; the others do not end theirs before."""

    def __init__(self, worker: int) -> None:
        super().__init__()
        self.worker = str(worker)

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self.epoch = epoch

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        how = ENDS.get(self.worker)
        if how is None and (self.epoch, batch) == (1, STEPS - 2):
            deadline = time.monotonic() + 100
            while not all(map(has_ended, ENDS)):
                assert time.monotonic() < deadline
                time.sleep(0.01)
        if how is None or (self.epoch, batch) != (1, STEPS // 2):
            return
        end_of(self.worker).write_text(str(os.getpid()))
        if how == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        raise FloatingPointError("this worker has had enough")


def main() -> None:
    min_workers = task.ARGUMENTS.get("min_workers", 1)
    strategy = tf_syncdist.SyncReplicasStrategy(min_workers=min_workers, **task.PATIENCE)
    task.wait_less(strategy, 10.0)
    worker = strategy.worker_index
    keras.utils.set_random_seed(worker)
    x = np.random.RandomState(1).randn(BATCH_SIZE * STEPS, 16).astype("float32")
    y = x[:, :4].argmax(1)
    with strategy.scope():
        model = keras.Sequential([keras.layers.Dense(32, activation="relu"), keras.layers.Dense(4)])
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.Adam(3e-3), loss, metrics=["accuracy"])
    callbacks = [BadEnd(worker)]
    fit = {"batch_size": BATCH_SIZE, "epochs": 4, "shuffle": False, "validation_data": (x, y)}
    history = model.fit(x, y, callbacks=callbacks, **fit).history
    results = {
        "history": history,
        "local": strategy.local_report()._asdict(),
    }
    try:
        strategy.all_gather(worker)
    except tf_syncdist.errors.CollectiveError as error:
        results["all_gather"] = str(error)
    task.write(worker, results)


main()
