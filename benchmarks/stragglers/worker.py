"""One worker of a job that trains to a target accuracy."""

import contextlib
import faulthandler
import functools
import json
import os
import pathlib
import subprocess
import sys
from multiprocessing.synchronize import Barrier
from typing import NamedTuple

import numpy as np

from benchmarks.hosts import entering
from benchmarks.stragglers import scenarios
from benchmarks.time_to_accuracy import tasks
from benchmarks.time_to_accuracy.results import Row

JOB_SECONDS = 900
_SPIN = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(10**5))"


class Job(NamedTuple):
    """What to train. The last three fields are the benchmark's flags."""

    scenario: str
    system: str
    seed: int
    data_dir: str
    trace: str | None
    one_host: bool


class Cluster(NamedTuple):
    """Where a job runs. On one host, it has no `init_pids`."""

    addresses: list[str]
    init_pids: list[int]
    environment: dict[str, str]
    folder: pathlib.Path

    def log(self, index: int) -> pathlib.Path:
        return self.folder / f"worker_{index}.log"

    def result(self, index: int) -> pathlib.Path:
        return self.folder / f"worker_{index}.json"


def _data(directory: str, scenario: scenarios.Scenario, seed: int) -> tasks.Data:
    """Returns the examples in their order of use; without a directory, blank ones."""
    if directory:
        data = tasks.load_images(directory)
    else:
        blank = tasks.Examples(np.zeros((512, 28, 28), "uint8"), np.zeros(512, "uint8"))
        data = tasks.Data(blank, blank, blank)
    # Backup workers read more than one batch per step.
    count = 3 * scenario.max_epochs * scenarios.STEPS_PER_EPOCH * scenario.batch_size // 2
    order = np.resize(np.random.default_rng(seed).permutation(len(data.train.y)), count)
    validation = data.validation.take(slice(scenarios.VALIDATION_EXAMPLES))
    return data._replace(train=data.train.take(order), validation=validation)


def _train(job: Job, cluster: Cluster, index: int, barrier: Barrier) -> Row:
    # The benchmark's main process imports this module too, and needs no TensorFlow.
    import tensorflow as tf

    import tf_syncdist
    from benchmarks.stragglers import keras_job, paced_mlp

    scenario, pacer = scenarios.SCENARIOS[job.scenario], None
    data = _data(job.data_dir, scenario, job.seed)
    if scenario.is_paced_by_layer:
        pauses = scenarios.pause_seconds(job.scenario, job.seed)[:, index]
        pacer = paced_mlp.LayerPacer(scenario, pauses)
    elif scenario.step_seconds:
        slowdowns = scenarios.slowdowns(job.scenario, job.seed, job.trace)[:, index]
        pacer = keras_job.Pacer(scenario, slowdowns)
    if job.system == "ddp":
        from benchmarks.stragglers import torch_job

        curve = torch_job.train(cluster.addresses[0], index, scenario, data, job.seed, pacer)
        return {"curve": curve, "step_ends": []}
    wait = functools.partial(barrier.wait, JOB_SECONDS)
    if job.system == "one_worker":
        return keras_job.train(tf.distribute.get_strategy(), scenario, data, job.seed, None, wait)
    options = dict(scenarios.OPTIONS[job.system])
    if job.system == "elastic":
        # The job would otherwise start without a worker that is slow to connect.
        options["min_workers"] = scenario.workers
    # The job cannot prove that the Python code in a paced backward pass only sleeps.
    exact = not scenario.is_paced_by_layer
    strategy = tf_syncdist.SyncReplicasStrategy(**options, exact=exact, connect_timeout_seconds=240)
    with contextlib.closing(strategy):
        result = keras_job.train(strategy, scenario, data, job.seed, pacer, wait)
        # The report must include a straggler's last steps.
        wait()
        if index == 0:
            result["workers"] = [worker._asdict() for worker in strategy.report().workers]
        wait()
        return result


def run(job: Job, cluster: Cluster, index: int, barrier: Barrier) -> None:
    """Moves this new process to its host and core, trains, and writes its measurements."""
    os.setsid()
    with cluster.log(index).open("ab") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())
    if cluster.init_pids:
        entering.fork_into(cluster.init_pids[index])
    faulthandler.dump_traceback_later(JOB_SECONDS, exit=True)
    config = {"cluster": {"worker": cluster.addresses}, "task": {"type": "worker", "index": index}}
    os.environ.update(cluster.environment, TF_CONFIG=json.dumps(config))
    scenario = scenarios.SCENARIOS[job.scenario]
    if not scenario.step_seconds:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[index % len(cores)]})
    with contextlib.ExitStack() as stack:
        if scenario.has_neighbor and index == 1:
            neighbor = stack.enter_context(subprocess.Popen([sys.executable, "-c", _SPIN]))
            stack.callback(neighbor.kill)
        cluster.result(index).write_text(json.dumps(_train(job, cluster, index, barrier)))
    # An early exit would close connections that a slower worker still uses.
    barrier.wait(JOB_SECONDS)
