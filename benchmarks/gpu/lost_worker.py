"""A job whose last worker kills itself. Worker 0 prints the step times before and after."""

import json
import os
import signal
import time

import keras
import numpy as np
from absl import app, flags

import tf_syncdist
from benchmarks.gpu import models, settings

_MODEL = flags.DEFINE_string("model", None, "See `settings.py`.", required=True)


def main(argv: list[str]) -> None:
    strategy, case = tf_syncdist.SyncReplicasStrategy(), settings.case_of(_MODEL.value)
    model, lost_at = models.build(_MODEL.value, strategy), settings.UNTIMED_STEPS + case.steps
    starts = []

    class Fault(keras.callbacks.Callback):
        def on_train_batch_begin(self, batch: int, logs: object = None) -> None:
            starts.append(time.perf_counter())
            if batch == lost_at and strategy.worker_index == strategy.num_workers - 1:
                os.kill(os.getpid(), signal.SIGKILL)

    data = models.batches(model, case.batch_size * int(strategy.num_replicas_in_sync))
    model.fit(data, steps_per_epoch=2 * lost_at + 1, shuffle=False, verbose=0, callbacks=[Fault()])
    seconds = np.diff(starts)
    before, after = seconds[settings.UNTIMED_STEPS : lost_at], seconds[lost_at:]
    found = {
        "before_ms": 1000 * np.median(before),
        "after_ms": 1000 * np.median(after),
        "stall_seconds": after.sum() - len(after) * np.median(after),
        "weights_sha256": tf_syncdist.variables_sha256(model.trainable_variables),
    }
    print(f"measured {json.dumps(found)}", flush=True)


if __name__ == "__main__":
    app.run(main)
