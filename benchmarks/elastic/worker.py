"""One worker process of the benchmark of elastic jobs, started by benchmarks.elastic.

It trains with `model.fit` until a file appears. A step takes as long as its pieces sleep, so the
cores of the machine do not decide the result. It notes the time of everything that the benchmark
looks at.
"""

from __future__ import annotations

import json
import pathlib
import time
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import app, flags

import tf_syncdist

_MIN_WORKERS = flags.DEFINE_integer("min_workers", 1, "With how many workers the job begins.")
_MAX_WORKERS = flags.DEFINE_integer("max_workers", None, "How many workers there can be.")
_TRANSPORT = flags.DEFINE_string("transport", "auto", "See SyncReplicasStrategy.")
_PIECES = flags.DEFINE_integer("pieces", None, "How many pieces a batch has.")
_STEP_SECONDS = flags.DEFINE_float("step_seconds", 0.4, "How long one worker computes a batch.")
_STATE_MEGABYTES = flags.DEFINE_float("state_megabytes", 100.0, "Size of the variables.")
_EVENTS_FILE = flags.DEFINE_string("events_file", None, "Where events go.", required=True)
_STOP_FILE = flags.DEFINE_string("stop_file", None, "Its existence ends training.", required=True)
_RESULT_FILE = flags.DEFINE_string("result_file", None, "Where the result goes.")
_START_FILE = flags.DEFINE_string("start_file", None, "What is waited for before first contact.")

_BATCH_SIZE, _BATCHES, _FEATURES = 64, 50, 16
_VARIABLES = 9


class Events(keras.callbacks.Callback):
    """Notes when steps end, and how much this worker has computed, in a line for each."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._file = open(path, "w")  # noqa: SIM115
        self.computed = 0

    def note(self, event: str, **more: Any) -> None:
        """Adds a line with the time."""
        self._file.write(json.dumps({"event": event, "time": time.time(), **more}) + "\n")
        self._file.flush()

    def on_train_begin(self, logs: dict | None = None) -> None:
        self.note("begun")

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        self.note("step", examples=self.computed)
        self.computed = 0
        self.model.stop_training = pathlib.Path(_STOP_FILE.value).exists()


class Sleep(keras.layers.Layer):
    """Takes its time for each example, and has variables that a worker that joins has to be given.

    They have no gradients, so that the cores of one machine can do the work of several.
    """

    def __init__(self, events: Events) -> None:
        super().__init__()
        self._events = events
        size = round(_STATE_MEGABYTES.value * 1e6 / 4 / _VARIABLES)
        for number in range(_VARIABLES):
            # As with Adam, which has two variables of zeros for each that it trains.
            initializer = "zeros" if number % 3 else "random_uniform"
            self.add_weight(shape=(size,), initializer=initializer, trainable=False)

    def _sleep(self, inputs: np.ndarray) -> np.ndarray:
        self._events.computed += len(inputs)
        time.sleep(_STEP_SECONDS.value * len(inputs) / _BATCH_SIZE)
        return inputs

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        if not training:
            return inputs
        slept = tf.numpy_function(self._sleep, [inputs], inputs.dtype)
        slept.set_shape(inputs.shape)
        return slept


def build(events: Events) -> keras.Model:
    """Returns a model with variables of the wanted size."""
    layers = [keras.layers.Dense(64, "relu"), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((_FEATURES,)), Sleep(events), *layers])
    model.compile(keras.optimizers.SGD(1e-4), "mse")
    return model


def main(argv: Sequence[str]) -> None:
    """Trains and writes the result."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    events = Events(_EVENTS_FILE.value)
    # It is imported when it is first asked for.
    make_strategy = tf_syncdist.SyncReplicasStrategy
    events.note("ready")
    while _START_FILE.value and not pathlib.Path(_START_FILE.value).exists():
        time.sleep(0.01)
    events.note("contact")
    strategy = make_strategy(
        elastic=True,
        min_workers=_MIN_WORKERS.value,
        max_workers=_MAX_WORKERS.value,
        pieces=_PIECES.value,
        transport=_TRANSPORT.value,
        insecure=True,
    )
    events.note("joined")
    random = np.random.RandomState(0)
    x = random.randn(_BATCH_SIZE * _BATCHES, _FEATURES).astype("float32")
    with strategy.scope():
        model = build(events)
    events.note("built")
    model.fit(x, x[:, :1], _BATCH_SIZE, epochs=10**6, verbose=0, callbacks=[events])
    if _RESULT_FILE.value:
        result = {"variables_sha256": tf_syncdist.variables_sha256(model.variables)}
        pathlib.Path(_RESULT_FILE.value).write_text(json.dumps(result))


if __name__ == "__main__":
    app.run(main)
