"""Run by the launcher: worker 1 is killed in the second epoch of a compiled `fit`, and rejoins."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import keras
import numpy as np

import tf_syncdist

X = np.random.default_rng(0).normal(size=(128, 4)).astype("float32")
Y = X.sum(axis=1, keepdims=True)


def wait_for(name: str) -> None:
    deadline = time.monotonic() + 200
    while not Path(name).exists():
        assert time.monotonic() < deadline, f"{name} has not appeared"
        time.sleep(0.05)


def meet(name: str) -> None:
    Path(f"{name}-{strategy.worker_index}").touch()
    wait_for(f"{name}-{1 - strategy.worker_index}")


def on_epoch_begin(epoch: int, logs: dict) -> None:
    if os.environ["TF_SYNCDIST_RESTARTS"] != "0":
        Path("rejoined").touch()
    elif epoch == 1:
        meet("first-epoch")
        if strategy.worker_index == 1:
            os.kill(os.getpid(), signal.SIGKILL)
    elif epoch == 2:
        wait_for("rejoined")
    epochs.append(epoch)


def on_batch_begin(batch: int, logs: dict) -> None:
    # How much asynchronous workers learn would otherwise depend on their relative speed.
    if epochs[-1] >= 3 and sys.argv[1] not in ("SyncReplicasStrategy", "ModelAveragingStrategy"):
        meet(f"step-{epochs[-1]}-{batch}")


epochs: list[int] = []
strategy = getattr(tf_syncdist, sys.argv[1])(connect_timeout_seconds=200.0, detection_seconds=60.0)
with strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.04, momentum=0.1), "mse", jit_compile=True)
callback = keras.callbacks.LambdaCallback(on_epoch_begin, on_train_batch_begin=on_batch_begin)
model.fit(X, Y, batch_size=8, epochs=6, verbose=0, callbacks=[callback])
strategy.synchronize()
meet("trained")
result = {"kernel": model.get_weights()[0].tolist(), "device": model.weights[0].value.device}
Path(f"worker-{strategy.worker_index}.json").write_text(json.dumps(result))
meet("read")
