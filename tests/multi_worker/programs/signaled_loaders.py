"""Sends SIGTERM to all processes of a worker, as Slurm does, while a batch is loading."""

import multiprocessing
import os
import signal
import threading
import time
from multiprocessing import forkserver
from pathlib import Path

import keras
import numpy as np

# Loaders hold back this batch and later ones until the signal. Keras inspects the first few.
BATCHES, FIRST_HELD = 60, 30


class Batches(keras.utils.PyDataset):
    def __init__(self, directory):
        super().__init__(workers=2, use_multiprocessing=True)
        self.directory, self.worker = directory, os.getpid()
        self.signaled = directory / f"signaled.{self.worker}"

    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        if os.getpid() != self.worker:
            (self.directory / f"loader.{os.getpid()}").touch()
            deadline = time.monotonic() + 100
            while index >= FIRST_HELD and not self.signaled.exists():
                assert time.monotonic() < deadline
                time.sleep(0.02)
        return np.ones((4, 2), "float32"), np.ones((4, 1), "float32")


class SignalAll(keras.callbacks.Callback):
    def __init__(self, signaled):
        super().__init__()
        self.signaled = signaled

    def on_train_batch_begin(self, batch, logs=None):
        if batch == FIRST_HELD - 3:
            # By then, the worker usually waits for a batch.
            threading.Timer(1.0, self.send).start()

    def send(self):
        loaders = [child.pid for child in multiprocessing.active_children()]
        for pid in (*loaders, forkserver._forkserver._forkserver_pid, os.getpid()):
            os.kill(pid, signal.SIGTERM)
        self.signaled.touch()


def main():
    import task

    import tf_syncdist

    directory = Path(task.ARGUMENTS["directory"])
    data = batches = Batches(directory)
    if task.ARGUMENTS["loader"] == "torch":
        import torch

        data = torch.utils.data.DataLoader(batches, None, num_workers=2, persistent_workers=True)
    with task.sync_replicas().scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    backup = tf_syncdist.callbacks.BackupAndRestore(directory / "backups", grace_seconds=60)
    model.fit(data, shuffle=False, callbacks=[backup, SignalAll(batches.signaled)], verbose=0)


if __name__ == "__main__":
    main()
