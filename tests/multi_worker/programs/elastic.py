"""Trains until a file `end` is there, and writes which examples each run has computed.

TEST_... variables say what is different in a worker.
"""

import json
import os
import time
from pathlib import Path
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tf_syncdist
from tf_syncdist.transport.wire import messages

EXAMPLES, BATCH_SIZE, RATE = 50, 12, 0.05

# With more than one step at a time, Keras reads the input within a function.
HOW = {"arrays": {"run_eagerly": True}, "two steps at a time": {"steps_per_execution": 2}}

random = np.random.RandomState(5)
# The first column says which example it is.
x = random.randn(EXAMPLES, 4).astype("float32")
x[:, 0] = np.arange(len(x))
y = x[:, 1:] @ np.float32([[1.0], [-2.0], [0.5]])


class Notes(keras.layers.Layer):
    """Takes note of the examples that this worker computes."""

    def __init__(self, strategy: Any, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.computed: list[tuple[int, list[int]]] = []
        self._job = strategy

    def _note(self, inputs: np.ndarray) -> np.ndarray:
        if not self.computed:
            print("computes", flush=True)
        time.sleep(float(os.environ.get("TEST_SECONDS", "0.005")) * len(inputs))
        run = self._job._controller.run
        self.computed.append((run, np.asarray(inputs)[:, 0].astype(int).tolist()))
        return np.asarray(inputs)

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        if training:
            noted = tf.numpy_function(self._note, [inputs], inputs.dtype)
            with tf.control_dependencies([noted]):
                inputs = tf.identity(inputs)
        return inputs[:, 1:]


class UntilTheEnd(keras.callbacks.Callback):
    """Ends the training when the test says so."""

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        print(f"epoch {epoch} is over", flush=True)
        # Those that come need the processor, too, and have to get level.
        time.sleep(0.5)
        self.model.stop_training = os.path.exists("end")


def main() -> None:
    # As if it were another version of the package.
    messages.PROTOCOL += int(os.environ.get("TEST_LATER_VERSION", "0"))
    options = {"min_workers": 2, **json.loads(os.environ.get("TEST_OPTIONS", "{}"))}
    strategy = tf_syncdist.SyncReplicasStrategy(
        elastic=True, connect_timeout_seconds=100, timeout_seconds=150, **options
    )
    notes = Notes(strategy)
    data: Any = (x, y + int(os.environ.get("TEST_SHIFT", "0")))
    if os.environ["TEST_INPUT"] != "arrays":
        rows = tf.data.Dataset.range(EXAMPLES).shuffle(EXAMPLES)
        seeds = keras.random.SeedGenerator(1)

        def example(number: tf.Tensor) -> tuple:
            # It draws as augmentation does, and stays as it is.
            drawn = tf.random.uniform(()) * keras.random.uniform((), seed=seeds)
            return tf.gather(x, number) + tf.floor(drawn), tf.gather(y, number)

        data = (rows.map(example).batch(BATCH_SIZE),)
    given = {} if len(data) == 1 else {"batch_size": BATCH_SIZE}
    with strategy.scope():
        # Workers that come later know nothing of it, and have not read what it was trained on.
        other = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        other.compile(keras.optimizers.SGD(1e-5), "mse", metrics=["mae"])
    other.fit(*data, **given, epochs=1, verbose=0)
    with strategy.scope():
        dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((4,)), notes, dense])
        rate = float(os.environ.get("TEST_RATE", RATE))
        model.compile(
            keras.optimizers.SGD(rate), "mse", metrics=["mae"], **HOW[os.environ["TEST_INPUT"]]
        )
    history = None
    try:
        callbacks = [UntilTheEnd()]
        history = model.fit(*data, **given, epochs=100_000, verbose=0, callbacks=callbacks).history
    finally:
        result = {
            "computed": notes.computed,
            "runs": strategy._controller.run,
            "weights": dense.kernel.numpy()[:, 0].tolist(),
            "loss": history and history["loss"][-1],
        }
        path = Path(f"worker-{strategy.worker_index}.{time.time_ns()}.json")
        path.write_text(json.dumps(result))
    while "TEST_STAYS" in os.environ and not os.path.exists("go"):
        time.sleep(0.05)


main()
