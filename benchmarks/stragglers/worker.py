"""One worker of the straggler benchmark. It trains with several systems in turn."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np
from absl import flags

from benchmarks.common import worker
from benchmarks.stragglers import scenarios
from benchmarks.time_to_accuracy import tasks

_JOB = flags.DEFINE_string("job", None, "The settings, as JSON.", required=True)
_SPIN = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(10**5))"


def _data(directory: str | None, batch_size: int, seed: int) -> tasks.Data:
    """Returns the examples in their order of use; without a directory, blank ones."""
    if directory:
        data = tasks.load_images(directory)
    else:
        blank = tasks.Examples(np.zeros((512, 28, 28), "uint8"), np.zeros(512, "uint8"))
        data = tasks.Data(blank, blank, blank)
    # Backup workers read more than one batch per step.
    count = 3 * scenarios.MAX_EPOCHS * scenarios.STEPS_PER_EPOCH * batch_size // 2
    order = np.resize(np.random.default_rng(seed).permutation(len(data.train.y)), count)
    validation = data.validation.take(slice(scenarios.VALIDATION_EXAMPLES))
    return data._replace(train=data.train.take(order), validation=validation)


@contextlib.contextmanager
def _on_own_core(index: int) -> Iterator[None]:
    """Pins this worker to a core, which worker 1 shares with a busy process."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[index % len(cores)]})
    with contextlib.ExitStack() as stack:
        if index == 1:
            stack.callback(
                stack.enter_context(subprocess.Popen([sys.executable, "-c", _SPIN])).kill
            )
        yield


def _train(job: dict[str, Any], system: str, config: dict[str, Any], data: tasks.Data) -> list:
    # TensorFlow sizes its thread pools by the cores, so it is imported after the pinning.
    import tensorflow as tf

    import tf_syncdist
    from benchmarks.stragglers import keras_job

    name, seed, index = job["scenario"], job["seed"], config["task"]["index"]
    scenario, pacer = scenarios.SCENARIOS[name], None
    if system == "ddp":
        from benchmarks.stragglers import torch_job

        return torch_job.train(config["cluster"]["worker"][0], index, scenario, data, seed)
    if system == "one_worker":
        return keras_job.train(tf.distribute.get_strategy(), scenario, data, seed, None)
    if scenario.step_seconds:
        slowdowns = scenarios.slowdowns(name, seed, job["trace"])[:, index]
        pacer = keras_job.Pacer(scenario, slowdowns, follows_clock=name == "changing")
    # All workers share few cores while they start, and none may be left out for that.
    strategy = tf_syncdist.SyncReplicasStrategy(
        **scenarios.OPTIONS[system], min_workers=scenario.workers, connect_timeout_seconds=240
    )
    with contextlib.closing(strategy):
        return keras_job.train(strategy, scenario, data, seed, pacer)


def _measure() -> dict[str, Any]:
    job, config = json.loads(_JOB.value), json.loads(os.environ["TF_CONFIG"])
    scenario = scenarios.SCENARIOS[job["scenario"]]
    data = _data(job["data_dir"], scenario.batch_size, job["seed"])
    is_paced = bool(scenario.step_seconds)
    with contextlib.nullcontext() if is_paced else _on_own_core(config["task"]["index"]):
        return {system: _train(job, system, config, data) for system in job["systems"]}


if __name__ == "__main__":
    worker.run(_measure)
