"""One worker of `benchmarks.checkpoints`."""

from __future__ import annotations

import faulthandler
import json
import pathlib
import tempfile
import time

import keras
import numpy as np
from absl import app, flags

import tf_syncdist

_RESULT_FILE = flags.DEFINE_string("result_file", None, "Where the result goes.", required=True)
_GIVE_UP_AT = flags.DEFINE_float("give_up_at", None, "time.time() of the end.", required=True)
_MEGABYTES = flags.DEFINE_float("megabytes", 100.0, "Size of the checkpoint.")
_REPEATS = flags.DEFINE_integer("repeats", 7, "How many checkpoints are timed.")

# Enough steps for the background write to end within them.
_STRETCH = 8
_INPUTS = 1000


def main(argv: list[str]) -> None:
    del argv
    faulthandler.dump_traceback_later(max(0.1, _GIVE_UP_AT.value - time.time()), exit=True)
    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False)
    # Adam keeps two more float32 values for each weight.
    units = max(1, round(_MEGABYTES.value * 1e6 / (3 * 4 * _INPUTS)))
    with strategy.scope():
        model = keras.Sequential([keras.Input((_INPUTS,)), keras.layers.Dense(units)])
        model.compile("adam", "mse")
    ends: list[float] = []
    # It is called before the checkpoint of the same step is taken.
    clock = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: ends.append(time.time())
    )
    x = np.ones((2 * 2 * _STRETCH * (_REPEATS.value + 1), _INPUTS), "float32")
    with tempfile.TemporaryDirectory() as scratch:
        backup = tf_syncdist.callbacks.BackupAndRestore(f"{scratch}/backups", 2 * _STRETCH)
        model.fit(x, x[:, :1], batch_size=2, verbose=0, callbacks=[backup, clock])
    stretches = np.diff(ends[2 * _STRETCH - 1 :: _STRETCH]).tolist()
    result = {"saving": stretches[::2], "plain": stretches[1::2]}
    pathlib.Path(_RESULT_FILE.value).write_text(json.dumps(result))


if __name__ == "__main__":
    app.run(main)
