"""Measures what a killed worker costs an elastic `fit`: time, and the accuracy of the result.

    python -m benchmarks.killed_worker

Three workers train a classifier twice. In the second job, the last worker gets SIGKILL in the
middle of an epoch, and the launcher restarts it. Each step also sleeps, so that the job lasts long
enough for the restart. The times are those from the chief's first step to its last.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time

import numpy as np
from absl import app, flags

_EPOCHS = flags.DEFINE_integer("epochs", 12, "Epochs of 40 steps.", lower_bound=2)
_QUICK = flags.DEFINE_bool("quick", False, "Only checks that the benchmark runs.")
_WORKERS, _STEPS, _BATCH_SIZE, _SLEEP_SECONDS = 3, 40, 96, 0.08
_KILLED_STEP = _STEPS + _STEPS // 2


def _train(directory: pathlib.Path, kills: bool) -> None:
    import keras

    import tf_syncdist

    strategy = tf_syncdist.SyncReplicasStrategy(
        elastic=True, print_report=False, connect_timeout_seconds=120
    )
    keras.utils.set_random_seed(0)
    generator = np.random.default_rng(0)
    x = generator.normal(size=(_STEPS * _BATCH_SIZE, 32)).astype("float32")
    y = np.argmax(x @ generator.normal(size=(32, 10)), axis=1)
    with strategy.scope():
        layers = [keras.layers.Dense(64, "tanh"), keras.layers.Dense(10, "softmax")]
        model = keras.Sequential([keras.Input((32,)), *layers])
        model.compile("sgd", "sparse_categorical_crossentropy")
    ends, marker = [], directory / "killed"

    def end_step(*_: object, **__: object) -> None:
        is_victim = kills and strategy.worker_index == _WORKERS - 1 and not marker.exists()
        if is_victim and int(model.optimizer.iterations.numpy()) >= _KILLED_STEP:
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(_SLEEP_SECONDS)
        ends.append(time.time())

    callback = keras.callbacks.LambdaCallback(on_train_batch_end=end_step)
    epochs = 3 if _QUICK.value else _EPOCHS.value
    model.fit(x, y, batch_size=_BATCH_SIZE, epochs=epochs, verbose=0, callbacks=[callback])
    if strategy.is_chief:
        weights = np.concatenate([w.ravel() for w in model.get_weights()]).tolist()
        (directory / "result.json").write_text(json.dumps({"ends": ends, "weights": weights}))


def _job(directory: pathlib.Path, kills: bool) -> dict[str, np.ndarray]:
    launch = ["-m", "tf_syncdist.launch", f"--num_workers={_WORKERS}", "--max_restarts=1"]
    script = [__file__, *sys.argv[1:], str(directory), "kill" if kills else "keep"]
    subprocess.run([sys.executable, *launch, *script], check=True, timeout=600)
    result = json.loads((directory / "result.json").read_text())
    return {name: np.array(values) for name, values in result.items()}


def main(argv: list[str]) -> None:
    if "TF_CONFIG" in os.environ:
        _train(pathlib.Path(argv[1]), argv[2] == "kill")
        return
    with tempfile.TemporaryDirectory() as name:
        directory = pathlib.Path(name)
        undisturbed, disturbed = _job(directory, kills=False), _job(directory, kills=True)
        if not (_QUICK.value or (directory / "killed").exists()):
            sys.exit("The last worker joined too late to be killed. Raise --epochs.")
    difference = np.abs(disturbed["weights"] - undisturbed["weights"]).max()
    for label, job in (("undisturbed", undisturbed), ("with the kill", disturbed)):
        print(f"{label}: {len(job['ends'])} steps in {job['ends'][-1] - job['ends'][0]:.1f} s")
    print(f"largest difference between their weights: {difference:.1e}")


if __name__ == "__main__":
    app.run(main)
