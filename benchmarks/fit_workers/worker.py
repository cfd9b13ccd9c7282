"""One worker of benchmarks.fit_workers: prints how long a step took in each epoch."""

from __future__ import annotations

import contextlib
import json
import os
import time

import keras
from absl import app, flags

import tf_syncdist
from benchmarks.common import fit_models

_SYSTEM = flags.DEFINE_enum("system", "ours", ["plain", "ours"], "Whether workers have one job.")
_EPOCHS = flags.DEFINE_integer("epochs", 10, "Timed epochs.")
_STEPS = flags.DEFINE_integer("steps", 100, "Steps of an epoch.")
_AT_ONCE = flags.DEFINE_integer("steps_per_execution", 1, "See `keras.Model.compile`.")

# They trace functions and fill caches.
_FIRST_EPOCHS = 2


class _Timer(keras.callbacks.Callback):
    """Takes the milliseconds per step of each epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.milliseconds: list[float] = []

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        """Starts."""
        self._begin = time.perf_counter()

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        """Stops."""
        if epoch >= _FIRST_EPOCHS:
            seconds = time.perf_counter() - self._begin
            self.milliseconds.append(1000 * seconds / _STEPS.value)


def main(argv: list[str]) -> None:
    """Trains once."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    scope: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
    if _SYSTEM.value == "ours":
        scope = tf_syncdist.SyncReplicasStrategy(print_report=False).scope()
    else:
        os.environ.pop("TF_CONFIG")
    with scope:
        model = fit_models.build("mlp", _AT_ONCE.value)
    timer = _Timer()
    model.fit(
        fit_models.dataset(),
        epochs=_FIRST_EPOCHS + _EPOCHS.value,
        steps_per_epoch=_STEPS.value,
        verbose=0,
        shuffle=False,
        callbacks=[timer],
    )
    print(f"milliseconds {json.dumps(timer.milliseconds)}", flush=True)


if __name__ == "__main__":
    app.run(main)
