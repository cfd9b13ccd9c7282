"""Runs `train.py` once as one of the systems, and collects its measurements."""

import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from typing import Any

from benchmarks.common import credentials
from benchmarks.common.processes import ClusterFailedError
from benchmarks.hosts import namespaces

_SCRIPT = pathlib.Path(__file__).with_name("train.py")
_ENVIRONMENT = {"TF_CPP_MIN_LOG_LEVEL": "2", "CUDA_VISIBLE_DEVICES": "-1"}
_LOG_TAIL_CHARACTERS = 4000


def measure(model: str, system: str, timeout_seconds: float) -> dict[str, Any]:
    """Returns worker 0's measurements, after checking that all workers have its weights."""
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="benchmark_")))
        script = [str(_SCRIPT), f"--model={model}", f"--system={system}", f"--folder={folder}"]
        log, layout = folder / "log", system.split("+")[0]
        if layout == "hosts":
            processes = _start_on_hosts(stack, script, log)
        else:
            launcher = ["-m", "tf_syncdist.launch", "--num_workers=2"] if layout == "host" else []
            launcher += ["--max_restarts=1"] if "+restart" in system else []
            processes = [_start(stack, [*launcher, *script], log)]
        started_at, deadline = time.time(), time.monotonic() + timeout_seconds
        if any(process.wait(deadline - time.monotonic()) for process in processes):
            tail = log.read_text()[-_LOG_TAIL_CHARACTERS:]
            raise ClusterFailedError(f"{system} failed with {model}. Its log ends with:\n{tail}")
        results = [json.loads(path.read_text()) for path in sorted(folder.glob("worker_*.json"))]
    if len({result.pop("weights_sha256") for result in results}) != 1:
        raise ClusterFailedError(f"The workers of {system} ended with different {model} weights.")
    return {"seconds": results[0].pop("saved_at") - started_at, **results[0]}


def _start(
    stack: contextlib.ExitStack, arguments: list[str], log: pathlib.Path
) -> subprocess.Popen:
    with log.open("wb") as file:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            env=os.environ | _ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
        )
    stack.callback(process.terminate)
    return process


def _start_on_hosts(
    stack: contextlib.ExitStack, script: list[str], log: pathlib.Path
) -> list[subprocess.Popen]:
    hosts = stack.enter_context(namespaces.Hosts(2))
    environment = _ENVIRONMENT | credentials.create(hosts.addresses, log.parent)
    return [hosts.start(host, [sys.executable, *script], log, environment) for host in range(2)]
