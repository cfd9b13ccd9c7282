"""Measures for how long keeping the result of a `fit` pauses a script.

    python -m benchmarks.results

The pause is the time from the last `on_train_end` to the return of `fit`, on the chief of two
workers. The same job runs without restarts, where it keeps nothing for peers, and with restarts.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time

from absl import app, flags

_MEGABYTES = flags.DEFINE_integer("megabytes", 100, "Size of the model.", lower_bound=1)
_QUICK = flags.DEFINE_bool("quick", False, "Only checks that the benchmark runs.")
_REPEATS = 5


def _measure(directory: str) -> None:
    import keras
    import numpy as np

    import tf_syncdist

    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False, connect_timeout_seconds=120)
    units = 250 * (1 if _QUICK.value else _MEGABYTES.value)
    with strategy.scope():
        model = keras.Sequential([keras.Input((1000,)), keras.layers.Dense(units)])
        model.compile("sgd", "mse")
    x, ends = np.ones((4, 1000), "float32"), []
    timer = keras.callbacks.LambdaCallback(on_train_end=lambda _: ends.append(time.monotonic()))
    for backups in ([], [tf_syncdist.callbacks.BackupAndRestore(directory)]):
        pauses = []
        for _ in range(_REPEATS):
            model.fit(x, x[:, :1], verbose=0, callbacks=[*backups, timer])
            pauses.append(time.monotonic() - ends[-1])
        if strategy.is_chief:
            median, longest = statistics.median(pauses), max(pauses)
            print(f"backups={bool(backups)}: median {median:.3f} s, longest {longest:.3f} s")


def main(argv: list[str]) -> None:
    if "TF_CONFIG" in os.environ:
        _measure(argv[1])
        return
    for restarts in (1,) if _QUICK.value else (0, 1):
        print(f"max_restarts={restarts}", flush=True)
        launch = ["-m", "tf_syncdist.launch", "--num_workers=2", f"--max_restarts={restarts}"]
        with tempfile.TemporaryDirectory() as directory:
            script = [__file__, *sys.argv[1:], os.path.join(directory, "backups")]
            subprocess.run([sys.executable, *launch, *script], check=True, timeout=600)


if __name__ == "__main__":
    app.run(main)
