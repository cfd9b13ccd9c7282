"""The training script of `benchmarks.killed_worker`. It writes its measurements to --directory."""

import json
import os
import pathlib
import signal
import threading
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
from absl import app, flags

_DIRECTORY = flags.DEFINE_string("directory", None, "Directory for the results.", required=True)
_EPOCHS = flags.DEFINE_integer("epochs", None, "The number of epochs.", required=True)
_BATCH_SIZE = flags.DEFINE_integer("batch_size", None, "The global batch size.", required=True)
_KILL = flags.DEFINE_bool("kill", False, "Whether worker 1 is killed.")

_STEPS_PER_EPOCH, _STEPS_BEFORE_KILL = 20, 30
_FEATURES, _WIDTH, _CLASSES = 64, 512, 10
_START_SECONDS = 300


class _Events:
    """Times the steps, kills worker 1, and records when that worker contributes again."""

    def __init__(self, strategy: Any, directory: pathlib.Path) -> None:
        self._strategy, self._directory = strategy, directory
        self._is_rejoining = (directory / "killed").exists()
        self._is_victim = _KILL.value and strategy.worker_index == 1 and not self._is_rejoining
        self.step_ends: list[float] = []

    def end_step(self, batch: int, logs: dict) -> None:
        self.step_ends.append(time.monotonic())
        if self._is_victim and len(self.step_ends) == _STEPS_BEFORE_KILL:
            # In the middle of the next step, so that the survivor has to repeat lost work.
            threading.Timer(np.median(np.diff(self.step_ends)) / 2, self._kill).start()
        if self._is_rejoining and self._strategy.local_report().contributed:
            self._is_rejoining = False
            self._record("back")

    def _kill(self) -> None:
        self._record("killed")
        os.kill(os.getpid(), signal.SIGKILL)

    def _record(self, event: str) -> None:
        (self._directory / event).write_text(str(time.monotonic()))


def _wait_for_peer(directory: pathlib.Path, index: int) -> None:
    """Keeps the elastic job from starting without a worker whose imports take longer."""
    (directory / f"ready{index}").touch()
    deadline = time.monotonic() + _START_SECONDS
    while not (directory / f"ready{1 - index}").exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"Worker {1 - index} did not start within {_START_SECONDS} s.")
        time.sleep(0.02)


def main(argv: Sequence[str]) -> None:
    directory = pathlib.Path(_DIRECTORY.value)
    index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
    # Before the imports, so that a restarting worker does not use the survivor's core.
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[index % len(cores)]})
    import keras

    import tf_syncdist

    generator = np.random.default_rng(0)
    x = generator.standard_normal((_STEPS_PER_EPOCH * _BATCH_SIZE.value, _FEATURES), "float32")
    y = np.argmax(x[:, :_CLASSES], axis=1)
    _wait_for_peer(directory, index)
    strategy = tf_syncdist.SyncReplicasStrategy(
        elastic=True, min_workers=1, connect_timeout_seconds=_START_SECONDS
    )
    keras.utils.set_random_seed(0)
    with strategy.scope():
        # Tanh and SGD do not amplify rounding errors, which would mask lost examples.
        hidden = [keras.layers.Dense(_WIDTH, "tanh") for _ in range(3)]
        head = keras.layers.Dense(_CLASSES, "softmax")
        model = keras.Sequential([keras.Input((_FEATURES,)), *hidden, head])
        model.compile("sgd", "sparse_categorical_crossentropy")
    events = _Events(strategy, directory)
    clock = keras.callbacks.LambdaCallback(on_train_batch_end=events.end_step)
    model.fit(x, y, _BATCH_SIZE.value, _EPOCHS.value, verbose=0, callbacks=[clock])
    if index == 0:
        np.save(directory / "weights.npy", np.concatenate([w.ravel() for w in model.get_weights()]))
        (directory / "step_ends").write_text(json.dumps(events.step_ends))


if __name__ == "__main__":
    app.run(main)
