"""Times the steps of systems that take turns on this machine's GPUs."""

import contextlib
import importlib.util
import json
import os
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence

from absl import flags

from benchmarks.common import credentials, processes, summary
from benchmarks.common.turns import TurnProcess
from benchmarks.gpu import settings
from tf_syncdist.cluster.machine_gpus import Gpu

# Each system's description, and the one without an exchange that it is compared with.
SYSTEMS = {
    "plain": ("plain Keras, no exchange", ""),
    "host": ("tf-syncdist, shared memory", "plain"),
    "tls": ("tf-syncdist, TCP with TLS", "plain"),
    "torch": ("PyTorch, no exchange", ""),
    "ddp": ("DDP over Gloo", "torch"),
}

_SYSTEMS = flags.DEFINE_list("systems", list(SYSTEMS), "The systems of the section `steps`.")
_TORCH_PYTHON = flags.DEFINE_string("torch_python", None, "Another Python that has PyTorch.")
_LEARNERS = flags.DEFINE_list("learners", ["1", "2", "4"], "The numbers of learners on one GPU.")
flags.register_validator(
    "systems", lambda names: set(names) <= SYSTEMS.keys(), f"Choose from {', '.join(SYSTEMS)}."
)

_KERAS_JOB, _TORCH_JOB = "benchmarks.gpu.keras_job", "benchmarks.gpu.torch_job"


class _Processes:
    """Starts the processes of one model. Each has one GPU, which it shares if there are too few."""

    def __init__(self, model: str, gpus: Sequence[Gpu], timeout_seconds: float) -> None:
        self._model, self._gpus, self._give_up_at = model, gpus, time.time() + timeout_seconds
        self.stack = contextlib.ExitStack()
        self.directory = pathlib.Path(self.stack.enter_context(tempfile.TemporaryDirectory()))

    def start(
        self,
        name: str,
        rank: int,
        arguments: Sequence[str],
        variables: Mapping[str, str] | None = None,
        module: str = _KERAS_JOB,
    ) -> TurnProcess:
        environment = {"TF_FORCE_GPU_ALLOW_GROWTH": "true", **(variables or {})}
        if self._gpus:
            environment["CUDA_VISIBLE_DEVICES"] = self._gpus[rank % len(self._gpus)].name
        python = (_TORCH_PYTHON.value if module == _TORCH_JOB else None) or sys.executable
        arguments = [*settings.flags_for(self._model), *arguments]
        place = (self.directory, self._give_up_at, environment)
        process = TurnProcess(f"{name}-{rank}", module, arguments, *place, python=python)
        self.stack.callback(process.kill)
        return process

    def take_turns(self, teams: Mapping[str, Sequence[TurnProcess]]) -> dict[str, list[float]]:
        """Returns each system's milliseconds per step in each turn."""
        deadline = time.monotonic() + self._give_up_at - time.time()

        def turn(*systems: str) -> Iterator[float]:
            for system in systems:
                for process in teams[system]:
                    process.send(system)
            for system in systems:
                yield 1000 * max(process.receive(deadline)["seconds"] for process in teams[system])

        # All systems compile at the same time. The second turn lets a job choose its schedule.
        list(turn(*teams))
        found: dict[str, list[float]] = {system: [] for system in teams}
        for number in range(1 + settings.TURNS.value):
            for system in summary.in_turn(list(teams), number):
                found[system] += turn(system)
        return {system: times[1:] for system, times in found.items()}


def _workers(started: _Processes, system: str) -> list[TurnProcess]:
    addresses, variables = processes.free_addresses(2), {}
    if system == "tls":
        hosts = ["127.0.0.1", "127.0.0.2"]
        addresses[1] = addresses[1].replace(*hosts)
        variables = credentials.create(hosts, started.directory)
    team = []
    for rank in range(2):
        config = {"cluster": {"worker": addresses}, "task": {"type": "worker", "index": rank}}
        cluster = {} if system == "plain" else {"TF_CONFIG": json.dumps(config)}
        team.append(started.start(system, rank, [f"--system={system}"], variables | cluster))
    return team


def of_two_workers(model: str, gpus: Sequence[Gpu], seconds: float) -> dict[str, list[float]]:
    """Prints and returns the step times of two processes, with and without an exchange."""
    started, teams = _Processes(model, gpus, seconds), {}
    with_torch = [system for system in _SYSTEMS.value if system in ("torch", "ddp")]
    with started.stack:
        for system in _SYSTEMS.value:
            if system not in with_torch:
                teams[system] = _workers(started, system)
        if with_torch and (_TORCH_PYTHON.value or importlib.util.find_spec("torch")):
            (address,) = processes.free_addresses(1)
            variables = {"GLOO_SOCKET_IFNAME": os.environ.get("GLOO_SOCKET_IFNAME", "lo")}
            ranks = ([f"--address={address}", f"--rank={rank}"] for rank in range(2))
            team = [started.start("torch", *one, variables, _TORCH_JOB) for one in enumerate(ranks)]
            teams |= dict.fromkeys(with_torch, team)
        elif with_torch:
            print("PyTorch is skipped; install it, or pass --torch_python.")
        found = started.take_turns(teams)
    rows = []
    for system, times in found.items():
        description, baseline = SYSTEMS[system]
        pairs = zip(times, found.get(baseline, ()), strict=False)
        added = summary.median_and_range((one - other for one, other in pairs), ".1f")
        rows.append([description, summary.median_and_range(times, ".1f"), added])
    print(summary.markdown([model, "ms per step", "added by the exchange"], rows), "\n", flush=True)
    return found


def of_learners(model: str, gpus: Sequence[Gpu], seconds: float) -> dict[str, list[float]]:
    """Prints and returns the examples per second of several learners on one GPU."""
    started, counts = _Processes(model, gpus, seconds), {"plain Keras": 1}
    with started.stack:
        teams = {"plain Keras": [started.start("plain", 0, [])]}
        for count in map(int, _LEARNERS.value):
            name, arguments = f"{count} learner(s)", ["--system=learners", f"--learners={count}"]
            teams[name], counts[name] = [started.start(str(count), 0, arguments)], count
        times = started.take_turns(teams)
    batch_size = settings.case_of(model).batch_size
    rates = {name: [1000 * counts[name] * batch_size / ms for ms in times[name]] for name in times}
    plain = statistics.median(rates["plain Keras"])
    rows = [
        [name, summary.median_and_range(each, ".0f"), f"{statistics.median(each) / plain:.2f}"]
        for name, each in rates.items()
    ]
    head = [f"{model}, batches of {batch_size}", "examples per second", "to plain Keras"]
    print(summary.markdown(head, rows), "\n", flush=True)
    return rates
