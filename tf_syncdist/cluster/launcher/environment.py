"""Builds the environment variables of launched tasks, including their GPU assignment."""

import json
import os
import pathlib
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.cluster import machine_gpus
from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.limits import usable_cores
from tf_syncdist.cluster.machine_gpus import OWN_GPUS_VARIABLE, VISIBLE_VARIABLE, Gpu, divide

_PACKAGE = str(pathlib.Path(__file__).resolve().parents[2])
_GROWTH_VARIABLE = "TF_FORCE_GPU_ALLOW_GROWTH"


def tf_config(task_type: str, index: int, workers: Sequence[str], ps: Sequence[str]) -> str:
    """Returns a task's TF_CONFIG, given the addresses of all workers and `ps` tasks."""
    cluster = {"worker": workers, "ps": ps} if ps else {"worker": workers}
    return json.dumps({"cluster": cluster, "task": {"type": task_type, "index": index}})


def shared_environment(
    base: Mapping[str, str], found: str | None = None
) -> tuple[dict[str, str], str | None]:
    """Returns the environment variables common to all tasks, and an optional warning.

    If this package is not installed, as in a source checkout, its parent directory is appended to
    `PYTHONPATH`. Otherwise it is left out, because its other contents could shadow installed
    packages. `found` is where a task would import this package from, or "" if it cannot; by default
    it is looked up.
    """
    env = dict(base)
    env["PYTHONUNBUFFERED"] = "1"
    # The order of a set of strings must be the same on all workers. The seed is a constant, because
    # a job that resumes from a checkpoint needs that order too.
    env["PYTHONHASHSEED"] = env.get("PYTHONHASHSEED") or "0"
    # Without standard input, pdb exits without an error that the launcher could explain.
    env.setdefault("PYTHONBREAKPOINT", "builtins.input")
    env.setdefault("TF_CPP_MIN_LOG_LEVEL", "2")
    if found is None:
        found = _find_package()
    if not found:
        paths = [env.get("PYTHONPATH", ""), os.path.dirname(_PACKAGE)]
        env["PYTHONPATH"] = os.pathsep.join(path for path in paths if path)
    elif not _same_package(os.path.dirname(os.path.realpath(found)), _PACKAGE):
        return env, (
            f"warning: tasks will import tf_syncdist from {os.path.dirname(found)}, but the "
            f"launcher is the one in {_PACKAGE}; install one of them, or set PYTHONPATH"
        )
    return env, None


def with_threads(environment: Mapping[str, str], workers: int) -> dict[str, str]:
    """Returns a task's environment with thread limits for `workers` workers on this machine.

    If every worker used all cores, they would slow each other down.
    """
    if workers < 2:
        return dict(environment)
    return {"TF_NUM_INTRAOP_THREADS": str(max(1, usable_cores() // workers)), **environment}


def _same_package(one: str, other: str) -> bool:
    """Returns whether two directories hold the same modules, as after an installation."""
    if one == other:
        return True
    modules = [
        {path.relative_to(root): path.read_bytes() for path in pathlib.Path(root).rglob("*.py")}
        for root in (one, other)
    ]
    return modules[0] == modules[1]


def _find_package() -> str:
    """Returns where tasks would import this package from, ignoring the current directory."""
    first, sys.path[:1] = sys.path[:1], []
    try:
        specs = (finder.find_spec("tf_syncdist", None) for finder in sys.meta_path)
        found = next(filter(None, specs), None)
    finally:
        sys.path[:0] = first
    return found.origin or "" if found else ""


class WorkerGpus(NamedTuple):
    """Each worker's GPU environment variables, and the log lines about the assignment."""

    variables: Sequence[dict[str, str]]
    lines: Sequence[str] = ()


def assign(
    environment: Mapping[str, str],
    num_workers: int,
    per_worker: int | None = None,
    first_worker: int = 0,
) -> WorkerGpus:
    """Gives each worker GPUs of its own: by default one, or all of them to a single worker.

    The log lines number the workers from `first_worker`.
    """
    untold = [dict[str, str]() for _ in range(num_workers)]
    if per_worker == 0:
        return WorkerGpus([{VISIBLE_VARIABLE: ""} for _ in untold])
    if per_worker is None and num_workers == 1:
        return WorkerGpus(untold)
    reason = ""
    try:
        gpus = machine_gpus.find(environment)
    except machine_gpus.UnknownGpusError as error:
        gpus, reason = [], str(error)
    if per_worker is not None:
        _check(gpus, num_workers, per_worker, reason or _why_none(environment))
    if reason:
        return WorkerGpus(untold, [f"each worker selects its own GPUs, because {reason}"])
    if not gpus:
        named = VISIBLE_VARIABLE in environment
        return WorkerGpus(untold, [f"no GPU is used, because {_why_none(environment)}"] * named)
    parts = divide(gpus, num_workers, per_worker or 1)
    is_shared = num_workers > len(gpus)
    growth = {_GROWTH_VARIABLE: environment.get(_GROWTH_VARIABLE, "true")} if is_shared else {}
    variables = [
        {VISIBLE_VARIABLE: ",".join(gpu.name for gpu in part), OWN_GPUS_VARIABLE: "1", **growth}
        for part in parts
    ]
    return WorkerGpus(variables, _lines(gpus, parts, per_worker, first_worker))


def _check(gpus: Sequence[Gpu], num_workers: int, per_worker: int, why_none: str) -> None:
    if num_workers * per_worker > len(gpus):
        found = f"{len(gpus)} GPUs" if gpus else f"no GPU, because {why_none}"
        raise LaunchError(
            f"Expected {num_workers * per_worker} GPUs, {per_worker} for each of {num_workers} "
            f"workers. Received: {found}. Omit --gpus_per_worker to use the available GPUs."
        )


def _why_none(environment: Mapping[str, str]) -> str:
    if VISIBLE_VARIABLE in environment:
        return f"{VISIBLE_VARIABLE}={environment[VISIBLE_VARIABLE]!r} selects none"
    return "nvidia-smi is missing or lists none"


def _lines(
    gpus: Sequence[Gpu], parts: Sequence[Sequence[Gpu]], per_worker: int | None, first_worker: int
) -> list[str]:
    owners = ", ".join(
        f"worker {worker}: {' '.join(gpu.label for gpu in part)}"
        for worker, part in enumerate(parts, first_worker)
    )
    lines = [f"GPUs: {owners}"]
    if len(parts) > len(gpus):
        lines.append(
            f"{len(parts)} workers share {len(gpus)} GPU{'s' * (len(gpus) > 1)}, so TensorFlow "
            "allocates GPU memory on demand; start fewer workers if it runs out"
        )
    each = len(gpus) // len(parts)
    if per_worker is None and each > 1 and not gpus[0].name.startswith("MIG-"):
        lines.append(f"some GPUs are unused; --gpus_per_worker={each} gives each worker {each}")
    if each > 1 and per_worker and gpus[0].name.startswith("MIG-"):
        lines.append(
            "a worker sums over its devices with NCCL, which supports MIG devices only from "
            "version 2.31 with a CUDA 13 driver, and experimentally; start one worker for each "
            "MIG device instead"
        )
    models = sorted({gpu.model for gpu in gpus})
    if len(models) > 1:
        lines.append(
            f"the GPUs differ ({', '.join(models)}), so some workers will be slower than others; "
            f"{VISIBLE_VARIABLE} chooses among them"
        )
    return lines
