"""Trains until there is a file `stop`, and writes into a file of its own how far it is."""

import argparse
import os
import sys
import time
from pathlib import Path

import keras
import numpy as np

import tf_syncdist

directory = Path(os.environ["PROGRESS"])
parser = argparse.ArgumentParser()
parser.add_argument("--min_workers", type=int)
parser.add_argument("--max_workers", type=int)
given = {name: value for name, value in vars(parser.parse_known_args()[0]).items() if value}
strategy = tf_syncdist.SyncReplicasStrategy(elastic=bool(given), **given)
index = strategy.worker_index
# Each start has its own file, so that a test can tell them apart.
start = len(list(directory.glob(f"worker{index}.*")))
progress = directory / f"worker{index}.{start}"
progress.touch()

with strategy.scope():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")


class Watch(keras.callbacks.Callback):
    """Says how far this worker is, and stops the job when it is told to."""

    def on_epoch_end(self, epoch: int, logs: object = None) -> None:
        with progress.open("a") as file:
            file.write(f"{epoch}\n")
        self.model.stop_training = (directory / "stop").exists()
        # Those that start meanwhile need the processor, too.
        time.sleep(1)


x = np.random.RandomState(0).randn(60, 3).astype("float32")
try:
    model.fit(x, x[:, :1], batch_size=15, epochs=10**6, verbose=0, callbacks=[Watch()])
except SystemExit as end:
    (directory / f"goodbye{index}.{start}").write_text(str(end.code))
    raise
sha256 = tf_syncdist.variables_sha256(model.trainable_variables)
print(f"worker {index}: weights_sha256={sha256}", file=sys.stdout, flush=True)
