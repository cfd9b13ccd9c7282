"""One host's worker: `worker.py DIRECTORY INDEX TRIALS`. It runs all trials in one process."""

import faulthandler
import json
import os
import sys
import time
from pathlib import Path

from benchmarks.stragglers.hosts.trials import WARM_UP_STEPS, Trial

# Ends a worker whose benchmark was killed.
_TRIAL_SECONDS = 1800


def _run(trial: Trial, directory: Path, index: int) -> None:
    faulthandler.dump_traceback_later(_TRIAL_SECONDS, exit=True)
    while not trial.file(directory, "start").exists():
        time.sleep(0.02)
    cluster = json.loads(trial.file(directory, "cluster").read_text())
    task = {"type": "worker", "index": index}
    os.environ["TF_CONFIG"] = json.dumps({"cluster": cluster, "task": task})
    progress: list[tuple[float, int]] = []

    def on_step(used_examples: int) -> None:
        progress.append((time.monotonic(), used_examples))
        if len(progress) == WARM_UP_STEPS:
            trial.file(directory, f"ready{index}").touch()

    stop = trial.file(directory, "stop")
    if trial.system == "ddp":
        from benchmarks.stragglers.hosts import torch_job

        torch_job.train(index, stop, on_step)
    else:
        from benchmarks.stragglers.hosts import keras_job

        keras_job.train(trial.system, stop, on_step)
    trial.file(directory, f"progress{index}").write_text(json.dumps(progress))
    trial.file(directory, f"done{index}").touch()


if __name__ == "__main__":
    for fields in json.loads(sys.argv[3]):
        _run(Trial(*fields), Path(sys.argv[1]), int(sys.argv[2]))
