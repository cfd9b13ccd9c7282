"""One process of benchmarks.fit_overhead: trains blocks of steps whenever it is told to.

It reads the name of a model from each line of its input, and answers with a line of JSON.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import sys
import time
from collections.abc import Callable

import keras
import tensorflow as tf
from absl import app, flags

from benchmarks.common import fit_models

_SYSTEM = flags.DEFINE_enum("system", "ours", ["plain", "mirrored", "ours"], "The strategy.")
_STEPS = flags.DEFINE_integer("steps", 200, "Timed steps of a block.")
_GIVE_UP_AT = flags.DEFINE_float("give_up_at", None, "time.time() of the end.", required=True)


class _SecondEpochTimer(keras.callbacks.Callback):
    """Takes the time of the second epoch; the first one may trace, fill caches and so on.

    A callback at the end of each step would make Keras wait for it.
    """

    def __init__(self) -> None:
        super().__init__()
        self.seconds = 0.0

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        """Starts."""
        self._begin = time.perf_counter()

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        """Stops; the metrics in `logs` have been read, so all steps are done."""
        self.seconds = time.perf_counter() - self._begin


def _scope() -> Callable[[], contextlib.AbstractContextManager[object]]:
    """Returns what makes the scope in which models are built and compiled."""
    if _SYSTEM.value == "plain":
        return contextlib.nullcontext
    if _SYSTEM.value == "mirrored":
        return tf.distribute.MirroredStrategy(["CPU:0"]).scope
    # Not at the top: the peers have to run where tf_syncdist cannot be imported.
    import tf_syncdist

    return tf_syncdist.SyncReplicasStrategy(print_report=False).scope


def main(argv: list[str]) -> None:
    """Trains until the input ends."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    faulthandler.dump_traceback_later(max(0.1, _GIVE_UP_AT.value - time.time()), exit=True)
    os.environ.pop("TF_CONFIG", None)
    scope = _scope()
    models: dict[str, keras.Model] = {}
    dataset = fit_models.dataset()
    for line in sys.stdin:
        name, timer = line.strip(), _SecondEpochTimer()
        if name not in models:
            with scope():
                models[name] = fit_models.build(name)
        history = models[name].fit(
            dataset,
            epochs=2,
            steps_per_epoch=_STEPS.value,
            verbose=0,
            shuffle=False,
            callbacks=[timer],
        )
        answer = {
            "steps_per_second": _STEPS.value / timer.seconds,
            "loss": float(history.history["loss"][-1]),
        }
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    app.run(main)
