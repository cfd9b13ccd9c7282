"""Which GPUs a machine has, and which worker takes which, without TensorFlow."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

VISIBLE_VARIABLE = "CUDA_VISIBLE_DEVICES"

_DRIVER = Path("/proc/driver/nvidia/gpus")
_DEVICES = Path("/dev")
# Where the driver is not kept loaded, it begins anew with every GPU.
_SECONDS = 30.0
_WORDS = 200

_VISIBLE = re.compile(r"\d+|(GPU|MIG)-[\w/-]+")
_GPU = re.compile(r"GPU (\d+): (.*?) *\(UUID: (GPU-[\w-]+)\)")
_MIG = re.compile(r" +MIG (\S+) +Device +(\d+): \(UUID: (MIG-[\w/-]+)\)")


class Gpu(NamedTuple):
    """A GPU, or a MIG device. CUDA_VISIBLE_DEVICES has its name, and people know its label."""

    name: str
    label: str
    model: str = ""


class UnknownGpusError(Exception):
    """It cannot be found out which GPUs there are; the message says why."""


def find(environment: Mapping[str, str], seconds: float = _SECONDS) -> list[Gpu]:
    """Returns the GPUs that CUDA_VISIBLE_DEVICES names, or else those that `nvidia-smi` does."""
    if VISIBLE_VARIABLE in environment:
        return named(environment[VISIBLE_VARIABLE])
    program = shutil.which("nvidia-smi", path=environment.get("PATH"))
    return [] if program is None else listed(_output(program, environment, seconds))


def named(visible: str) -> list[Gpu]:
    """Returns the GPUs in a value of CUDA_VISIBLE_DEVICES, as CUDA reads it."""
    found: dict[str, Gpu] = {}
    for name in map(str.strip, visible.split(",")):
        if not _VISIBLE.fullmatch(name):
            # CUDA leaves out what comes after the first that it does not know, such as -1.
            break
        found[name] = Gpu(name, name)
    return list(found.values())


def listed(text: str) -> list[Gpu]:
    """Returns the GPUs in what `nvidia-smi -L` prints.

    They are called by their UUIDs: CUDA counts GPUs in another order where they differ.
    """
    found: list[Gpu] = []
    whole = None
    for line in text.splitlines():
        if gpu := _GPU.match(line):
            whole = Gpu(gpu[3], gpu[1], gpu[2])
            found.append(whole)
        elif whole is not None and (part := _MIG.match(line)):
            # What is divided cannot be used as a whole.
            found = [gpu for gpu in found if gpu is not whole]
            found.append(Gpu(part[3], f"{whole.label}:{part[2]}", f"{whole.model} MIG {part[1]}"))
    return found


def on_machine(environment: Mapping[str, str]) -> int:
    """Returns how many GPUs there are for all workers here, also those hidden from this one.

    Where Slurm has given the job a part of them, NVIDIA's driver tells of the others, too.
    """
    if (of_the_step := environment.get("SLURM_GPUS_ON_NODE", "")).isdecimal():
        return int(of_the_step)
    with contextlib.suppress(OSError):
        return len(os.listdir(_DRIVER))
    return 0


def unused(environment: Mapping[str, str]) -> int:
    """Returns how many GPUs a process could use in which TensorFlow finds none."""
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
        # It is not waited for: a process that hangs in the driver does not even end by SIGKILL.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        assert process.stdout is not None
        process.stdout.close()
        raise UnknownGpusError(f"nvidia-smi has not answered within {seconds:g} s") from None
    if process.returncode:
        words = " ".join(text.split())[:_WORDS]
        raise UnknownGpusError(f"nvidia-smi failed with status {process.returncode}: {words}")
    return text


OWN_GPUS_VARIABLE = "TF_SYNCDIST_OWN_GPUS"
"""Environment variable, "1" for a worker that sees no GPU but those meant for it."""

T = TypeVar("T")


def divide(gpus: Sequence[T], workers: int, per_worker: int) -> list[Sequence[T]]:
    """Returns each worker's GPUs; where there are too few, workers have one in turn."""
    if workers * per_worker > len(gpus):
        return [[gpus[worker % len(gpus)]] for worker in range(workers)]
    return [gpus[worker * per_worker :][:per_worker] for worker in range(workers)]


class GpuShare(NamedTuple):
    """The GPUs that a worker takes; `is_shared` is `None` if nobody knows of other users."""

    gpus: Sequence[int]
    is_shared: bool | None


def own_share(
    visible: int, place: int, workers: int, on_machine: int, environment: Mapping[str, str]
) -> GpuShare:
    """Returns what a worker takes that was started on its own, next to others.

    Whoever has started it may have given it GPUs already, or have left it to see those of all. A
    worker does not know what its neighbours see. But they cannot all see different ones if the
    machine has not so many (0 stands for an unknown number).
    """
    everything = range(visible)
    if workers == 1 or environment.get(OWN_GPUS_VARIABLE) == "1" or _bound_by_slurm(environment):
        return GpuShare(everything, False)
    # There are more MIG devices than GPUs. Old drivers show a process one of them at the most.
    is_mig = "MIG-" in environment.get(VISIBLE_VARIABLE, "")
    if visible == 1 if is_mig else visible * workers <= on_machine:
        return GpuShare(everything, None)
    part = divide(everything, workers, max(1, visible // workers))[place]
    return GpuShare(part, visible < workers)


def _bound_by_slurm(environment: Mapping[str, str]) -> bool:
    """Returns whether `srun` has given each of several tasks GPUs of its own."""
    if environment.get("SLURM_STEP_NUM_TASKS", "1") == "1":
        # What a batch script was given is not yet divided.
        return False
    # The second is that of Slurm 23.11 and later, which binds other things, too.
    binding = environment.get("SLURM_GPU_BIND", "")
    for part in environment.get("SLURM_TRES_BIND", "").split("+"):
        binding = binding or part.partition("gres/gpu:")[2]
    binding = binding.removeprefix("verbose,")
    if binding:
        return not binding.startswith(("none", "closest"))
    return "SLURM_GPUS_PER_TASK" in environment or "gpu" in environment.get(
        "SLURM_TRES_PER_TASK", ""
    )
