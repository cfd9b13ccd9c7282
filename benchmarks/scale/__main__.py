"""Measures jobs of many machines, without TensorFlow. It prints one line of JSON.

    python -m benchmarks.scale --case=failover --machines=16

* failover: real services and workers on loopback addresses, with the default timers. Reports the
  time to the first step, and to the next step after the first machine is killed.
* ring: the same processes in network namespaces (needs root). Reports the bytes that the busiest
  link receives per step, next to those of a ring all-reduce.
* cpu: the CPU time of a worker and an aggregator for each step, and when they are idle.
* simulated: the simulator of tests/simulated. Reports the probes, heartbeats and bytes of job state
  during the start and during a failover.

One machine cannot run a large job, so `cpu` runs two parts of it on loopback, with the slices of
the whole job: all workers with two shards, and all shards with four workers. One worker in 25, and
at least one, is a backup worker. It reports the mean of five steps in large buckets, less the idle
cost. Its shards have no standbys, so heartbeats have the rate of a job of 19 to 150 hosts. A step
cannot be shorter than the largest reported time. Without overlap, it adds about twice that time to
the computation.
"""

from __future__ import annotations

import json
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

from absl import app, flags

from benchmarks.common import quick
from benchmarks.hosts.namespaces import why_not
from benchmarks.scale import cpu_cost, failover, ring
from tf_syncdist.cluster.limits import raise_limit

_CASE = flags.DEFINE_enum(
    "case", "failover", ["failover", "ring", "cpu", "simulated"], "What to measure."
)
_MEGABYTES = flags.DEFINE_multi_float("megabytes", [4.3, 25.0], "Gradient sizes for --case=cpu.")
_TLS = flags.DEFINE_bool("tls", True, "Whether --case=cpu uses TLS, as the launcher does.")
_MACHINES = flags.DEFINE_integer("machines", 16, "Machines, with one worker each.", lower_bound=3)
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 900.0, "Limit for each phase.")
_LOGS = flags.DEFINE_string("logs", "", "A folder in which to keep the logs of real processes.")

_ROOT = pathlib.Path(__file__).parents[2]


def _measure_cpu(machines: int, folder: pathlib.Path, timeout_seconds: float) -> dict[str, Any]:
    setup = cpu_cost.Setup(machines, _MEGABYTES.value, _TLS.value, timeout_seconds)
    return cpu_cost.measure(setup, folder)


def main(argv: Sequence[str]) -> int:
    if len(argv) > 1:
        raise app.UsageError(f"Expected flags only. Received: {argv[1:]}.")
    quick.shrink(machines=3)
    if _CASE.value == "simulated":
        command = [sys.executable, "-m", "tests.simulated.large", f"--machines={_MACHINES.value}"]
        return subprocess.run(command, cwd=_ROOT, timeout=4 * _TIMEOUT_SECONDS.value).returncode
    if _CASE.value == "ring" and (obstacle := why_not()):
        sys.exit(f"Cannot create network namespaces: {obstacle}")
    raise_limit()
    measure = {"ring": ring.measure, "failover": failover.measure, "cpu": _measure_cpu}[_CASE.value]
    with tempfile.TemporaryDirectory() as scratch:
        folder = pathlib.Path(_LOGS.value or scratch)
        folder.mkdir(parents=True, exist_ok=True)
        print(json.dumps(measure(_MACHINES.value, folder, _TIMEOUT_SECONDS.value)))
    return 0


if __name__ == "__main__":
    app.run(main)
