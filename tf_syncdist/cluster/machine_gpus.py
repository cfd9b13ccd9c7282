"""Detects a host's GPUs and assigns them to workers, without importing TensorFlow."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

VISIBLE_VARIABLE = "CUDA_VISIBLE_DEVICES"

_DRIVER = Path("/proc/driver/nvidia/gpus")
_DEVICES = Path("/dev")
# Timeout for nvidia-smi. Without persistence mode, the driver first initializes every GPU.
_SECONDS = 30.0
_WORDS = 200

_VISIBLE = re.compile(r"\d+|(GPU|MIG)-[\w/-]+")
_GPU = re.compile(r"GPU (\d+): (.*?) *\(UUID: (GPU-[\w-]+)\)")
_MIG = re.compile(r" +MIG (\S+) +Device +(\d+): \(UUID: (MIG-[\w/-]+)\)")


class Gpu(NamedTuple):
    """A GPU or MIG device. `name` is for CUDA_VISIBLE_DEVICES, and `label` is for messages."""

    name: str
    label: str
    model: str = ""


class UnknownGpusError(Exception):
    """GPU detection failed; the message gives the reason."""


def find(environment: Mapping[str, str], seconds: float = _SECONDS) -> list[Gpu]:
    """Returns the GPUs in CUDA_VISIBLE_DEVICES or, if it is unset, those from `nvidia-smi`."""
    if VISIBLE_VARIABLE in environment:
        return named(environment[VISIBLE_VARIABLE])
    program = shutil.which("nvidia-smi", path=environment.get("PATH"))
    return [] if program is None else listed(_output(program, environment, seconds))


def named(visible: str) -> list[Gpu]:
    """Returns the GPUs in a value of CUDA_VISIBLE_DEVICES, as CUDA reads it."""
    found: dict[str, Gpu] = {}
    for name in map(str.strip, visible.split(",")):
        if not _VISIBLE.fullmatch(name):
            # CUDA ignores all entries after the first invalid one, such as -1.
            break
        found[name] = Gpu(name, name)
    return list(found.values())


def listed(text: str) -> list[Gpu]:
    """Parses the output of `nvidia-smi -L`.

    GPUs are identified by UUID, because CUDA numbers them differently on a host with mixed models.
    """
    found: list[Gpu] = []
    whole = None
    for line in text.splitlines():
        if gpu := _GPU.match(line):
            whole = Gpu(gpu[3], gpu[1], gpu[2])
            found.append(whole)
        elif whole is not None and (part := _MIG.match(line)):
            # A GPU that is partitioned into MIG devices cannot be used as a whole.
            found = [gpu for gpu in found if gpu is not whole]
            found.append(Gpu(part[3], f"{whole.label}:{part[2]}", f"{whole.model} MIG {part[1]}"))
    return found


def on_machine(environment: Mapping[str, str]) -> int:
    """Returns the number of GPUs for all workers on this host, visible or not; 0 if unknown.

    Slurm's count takes precedence, because the driver also lists GPUs outside the allocation.
    """
    if (of_the_step := environment.get("SLURM_GPUS_ON_NODE", "")).isdecimal():
        return int(of_the_step)
    with contextlib.suppress(OSError):
        return len(os.listdir(_DRIVER))
    return 0


def unused(environment: Mapping[str, str]) -> int:
    """Returns the number of GPUs accessible to this process, for when TensorFlow detects none."""
    visible = environment.get(VISIBLE_VARIABLE)
    if visible is not None and not named(visible):
        return 0
    if "SLURM_JOB_ID" in environment and "SLURM_GPUS_ON_NODE" not in environment:
        return 0
    devices = [path for path in _DEVICES.glob("nvidia*") if path.name[6:].isdecimal()]
    return sum(os.access(path, os.R_OK | os.W_OK) for path in devices)


def _output(program: str, environment: Mapping[str, str], seconds: float) -> str:
    process = subprocess.Popen(
        [program, "-L"],
        env=dict(environment),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        text = process.communicate(timeout=seconds)[0].decode(errors="replace")
    except subprocess.TimeoutExpired:
        # Do not wait for the exit: a process that hangs in the driver survives even SIGKILL.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        assert process.stdout is not None
        process.stdout.close()
        raise UnknownGpusError(f"nvidia-smi did not respond within {seconds:g} s") from None
    if process.returncode:
        words = " ".join(text.split())[:_WORDS]
        raise UnknownGpusError(f"nvidia-smi failed with status {process.returncode}: {words}")
    return text


OWN_GPUS_VARIABLE = "TF_SYNCDIST_OWN_GPUS"
"""Environment variable that is "1" if all visible GPUs are assigned to this worker."""


def divide[T](gpus: Sequence[T], workers: int, per_worker: int) -> list[Sequence[T]]:
    """Returns each worker's GPUs. With too few GPUs, assigns one per worker, round-robin."""
    if workers * per_worker > len(gpus):
        return [[gpus[worker % len(gpus)]] for worker in range(workers)]
    return [gpus[worker * per_worker :][:per_worker] for worker in range(workers)]


class GpuShare(NamedTuple):
    """A worker's GPUs. `is_shared` is `None` if it is unknown whether other workers use them."""

    gpus: Sequence[int]
    is_shared: bool | None


def own_share(
    visible: int, place: int, workers: int, on_machine: int, environment: Mapping[str, str]
) -> GpuShare:
    """Selects the GPUs of the worker with local rank `place` among the `workers` on its host.

    A scheduler may already have given each worker its own GPUs, but a worker cannot see which ones
    the others have. The `visible` GPUs are therefore divided if the host's total (`on_machine`, 0
    if unknown) is too small for every worker to see a separate set.
    """
    everything = range(visible)
    if workers == 1 or environment.get(OWN_GPUS_VARIABLE) == "1" or _bound_by_slurm(environment):
        return GpuShare(everything, False)
    # MIG devices can outnumber the GPUs. Old drivers expose at most one to a process.
    is_mig = "MIG-" in environment.get(VISIBLE_VARIABLE, "")
    if visible == 1 if is_mig else visible * workers <= on_machine:
        return GpuShare(everything, None)
    part = divide(everything, workers, max(1, visible // workers))[place]
    return GpuShare(part, visible < workers)


def _bound_by_slurm(environment: Mapping[str, str]) -> bool:
    """Returns whether `srun` has given each of several tasks GPUs of its own."""
    if environment.get("SLURM_STEP_NUM_TASKS", "1") == "1":
        # The GPUs of a batch script are not yet divided among tasks.
        return False
    # Slurm 23.11 and later use SLURM_TRES_BIND, which also covers other resources.
    binding = environment.get("SLURM_GPU_BIND", "")
    for part in environment.get("SLURM_TRES_BIND", "").split("+"):
        binding = binding or part.partition("gres/gpu:")[2]
    binding = binding.removeprefix("verbose,")
    if binding:
        return not binding.startswith(("none", "closest"))
    return "SLURM_GPUS_PER_TASK" in environment or "gpu" in environment.get(
        "SLURM_TRES_PER_TASK", ""
    )
