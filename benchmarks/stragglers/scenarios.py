"""The scenarios of the straggler benchmark, and the options that it compares."""

import dataclasses
from typing import Any

import numpy as np

from benchmarks.time_to_accuracy import tasks
from benchmarks.time_to_accuracy.pacing import Pace
from tf_syncdist.cutoff import LearnedCutoff
from tf_syncdist.simulation import laws

# Points of (steps, seconds, validation accuracy).
Curve = list[tuple[int, float, float]]

STEPS_PER_EPOCH, VALIDATION_EXAMPLES = 20, 1536
RANDOM_DELAYS = "random_delays"
_STEPS = 2000

OPTIONS: dict[str, dict[str, Any]] = {
    "default": {},
    "shares": {"worker_shares": "auto"},
    "elastic": {"elastic": True},
    "backup": {"backup_workers": 1},
    "learned": {"cutoff": LearnedCutoff()},
    "low_rank": {"compression": "low_rank"},
}
LABELS = {
    "default": "default",
    "shares": '`worker_shares="auto"`',
    "elastic": "`elastic=True`",
    "backup": "`backup_workers=1`",
    "learned": "`LearnedCutoff()`",
    "low_rank": '`compression="low_rank"`',
    "ps": "`backup_workers=1`, `ps` host",
    "one_worker": "one worker",
    "ddp": "PyTorch DDP",
}


@dataclasses.dataclass(frozen=True)
class Scenario:
    """A cluster and its task.

    Attributes:
        label: The name in the table.
        workers: The number of workers.
        step_seconds: How long a normal worker sleeps for an equal part of a batch, or 0.
        systems: The keys of `LABELS` to compare.
        task: The CNN.
        batch_size: The global batch size.
        learning_rate: Adam's constant rate.
        target: The validation accuracy at which training stops.
        max_epochs: The epochs after which the target counts as missed.
        has_neighbor: Whether a busy process shares worker 1's core.
        gbps: The rate of each host's link, or 0 for no limit.
        table: The name of its table in `benchmarks.fill`.
        is_on_one_host: Whether all workers share one aggregator. The heartbeats and TLS
            connections among a dozen hosts would overload a small machine.
    """

    label: str
    workers: int
    step_seconds: float
    systems: tuple[str, ...] = ("default", "shares", "elastic", "backup", "learned", "ddp")
    task: tasks.Task = tasks.NARROW["cnn"]
    batch_size: int = 128
    learning_rate: float = 0.005
    target: float = 0.8
    max_epochs: int = 15
    has_neighbor: bool = False
    gbps: float = 0.0
    table: str = "stragglers"
    is_on_one_host: bool = False

    @property
    def is_predicted(self) -> bool:
        return self.table == RANDOM_DELAYS


def _random_delays(label: str) -> Scenario:
    # Both 11 and 12 workers divide this batch.
    systems = ("default", "backup", "learned")
    return Scenario(
        label, 12, 0.6, systems, batch_size=132, table=RANDOM_DELAYS, is_on_one_host=True
    )


SCENARIOS = {
    "neighbor": Scenario(
        "a busy neighbor on one of 2 cores",
        workers=2,
        step_seconds=0.0,
        systems=("default", "shares", "elastic", "one_worker", "ddp"),
        task=tasks.WIDE["cnn"],
        batch_size=384,
        learning_rate=0.002,
        target=0.85,
        has_neighbor=True,
    ),
    "slow_link": Scenario(
        "2 hosts at 150 Mb/s",
        workers=2,
        step_seconds=0.0,
        systems=("default", "low_rank", "one_worker"),
        task=dataclasses.replace(tasks.WIDE["cnn"], width=384),
        batch_size=192,
        learning_rate=0.002,
        target=0.86,
        max_epochs=20,
        gbps=0.15,
        table="low_rank",
    ),
    "one_slow": Scenario("one of 4 is three times slower", 4, 0.08),
    "heavy_tail": _random_delays("Chen's heavy tail, 12 workers"),
    "changing": _random_delays("Teng and Wood's changing hosts, 12 workers"),
    "trace": Scenario("unequal sequences, 4 workers", 4, 0.08),
}


def slowdowns(name: str, seed: int, trace: str | None) -> np.ndarray:
    """Returns the factors on a paced scenario's step time, by step and worker."""
    workers, generator = SCENARIOS[name].workers, np.random.default_rng(seed)
    if name == "one_slow":
        return np.array([[1.0] * (workers - 1) + [3.0]])
    if name == "trace":
        return Pace(trace, workers, mean_seconds=1.0).seconds(_STEPS, seed)
    if name == "heavy_tail":
        seconds = laws.law("chen2016").sample(_STEPS, workers, generator)
        return seconds / np.median(seconds)
    # All hosts start at their normal speed, which is not typical.
    return laws.law("regime_switching").sample(_STEPS, workers, generator)[_STEPS // 2 :]
