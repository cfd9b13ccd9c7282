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
RANDOM_DELAYS, CUTOFF_COST = "random_delays", "cutoff_cost"
# The parts of a step's computation that the forward and the backward pass take.
PASS_FRACTIONS = (1 / 3, 2 / 3)
_STEPS = 2000
# Ten steps of a healthy job, which take 0.25 s with their communication.
_PAUSE_SECONDS, _PAUSE_PROBABILITY = 2.5, 0.01
_CUTOFF_SYSTEMS = ("default", "backup", "learned")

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
        task: The network: a CNN, or the MLP of `paced_mlp.py`.
        batch_size: The global batch size.
        learning_rate: Adam's constant rate.
        target: The validation accuracy at which training stops.
        min_epochs: The epochs that every job trains, and after which accuracies are compared.
        max_epochs: The epochs after which the target counts as missed.
        has_neighbor: Whether a busy process shares worker 1's core.
        gbps: The rate of each host's link, or 0 for no limit.
        table: The name of its table in `benchmarks.fill`.
        is_on_one_host: Whether all workers share one aggregator. The heartbeats and TLS
            connections among a dozen hosts would overload a small machine.
        is_predicted: Whether the simulator predicts its times. The simulator ignores the network.
    """

    label: str
    workers: int
    step_seconds: float
    systems: tuple[str, ...] = ("default", "shares", "elastic", "backup", "learned", "ddp")
    task: tasks.Task = tasks.NARROW["cnn"]
    batch_size: int = 128
    learning_rate: float = 0.005
    target: float = 0.8
    min_epochs: int = 1
    max_epochs: int = 15
    has_neighbor: bool = False
    gbps: float = 0.0
    table: str = "stragglers"
    is_on_one_host: bool = False
    is_predicted: bool = False

    @property
    def is_paced_by_layer(self) -> bool:
        return self.task.name == "mlp"


def _random_delays(label: str) -> Scenario:
    return Scenario(
        label,
        workers=12,
        step_seconds=0.6,
        systems=_CUTOFF_SYSTEMS,
        batch_size=132,  # Both 11 and 12 workers divide it.
        min_epochs=3,
        table=RANDOM_DELAYS,
        is_on_one_host=True,
        is_predicted=True,
    )


_PAUSES = Scenario(
    "rare pauses, 4 hosts at 235 Mb/s",
    workers=4,
    step_seconds=0.16,
    systems=_CUTOFF_SYSTEMS,
    task=dataclasses.replace(tasks.NARROW["cnn"], name="mlp", width=320, depth=5),
    batch_size=132,  # Both 3 and 4 workers divide it.
    # Plain Keras needs about 170 steps for this target, so a job has about seven pauses.
    learning_rate=0.0001,
    target=0.825,
    min_epochs=8,
    max_epochs=20,
    # Each host sends 1.5 times the 2.66 MB of gradients, which takes 85 % of `step_seconds`.
    gbps=0.235,
    table=RANDOM_DELAYS,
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
    "pauses": _PAUSES,
    "healthy": dataclasses.replace(
        _PAUSES, label="4 healthy hosts at 235 Mb/s", min_epochs=4, max_epochs=4, table=CUTOFF_COST
    ),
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


def pause_seconds(name: str, seed: int) -> np.ndarray:
    """Returns the pauses of a scenario that is paced by layer, as [step, worker, pass, layer].

    The forward pass comes first. A pause is equally likely at any moment of the computation.
    """
    scenario, generator = SCENARIOS[name], np.random.default_rng(seed)
    layers = scenario.task.depth
    shape = (_STEPS, scenario.workers)
    has_pause = generator.random(shape) < (_PAUSE_PROBABILITY if name == "pauses" else 0)
    position = generator.multinomial(1, np.repeat(PASS_FRACTIONS, layers) / layers, shape)
    seconds = _PAUSE_SECONDS * has_pause[..., None] * position
    return seconds.reshape(*shape, len(PASS_FRACTIONS), layers)
