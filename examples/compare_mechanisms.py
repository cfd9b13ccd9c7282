"""Shows what a backup worker, the learned cutoff and priority propagation gain, on one host.

    python examples/compare_mechanisms.py --case=backup_worker
    python examples/compare_mechanisms.py --case=learned_cutoff
    python examples/compare_mechanisms.py --case=priority_propagation

Each command starts its own workers, which train a classifier of scikit-learn's digits twice: with a
baseline, and with the mechanism. Only the strategy's options differ. Both get the same initial
weights, data, global batch size, number of steps and delays.

The gradients and their all-reduce are real, but sleeps stand in for an accelerator; see
paced_training.py. Each case emulates the problem that its mechanism solves, so a healthy cluster
gains less, or nothing. docs/cutoffs.md and docs/networks.md say when to use which.
"""

from typing import Any, NamedTuple

import numpy as np
from absl import app, flags

import tf_syncdist
from tf_syncdist.cutoff import LearnedCutoff
from tf_syncdist.propagation import FifoPropagation, PriorityPropagation

SLOWDOWN = 3
PHASE_STEPS = 15
LINK = {"limit_gbps": 0.12, "transport": "tcp"}  # Shared memory would bypass the limit.
# One hidden layer's gradients. The default bucket would hold this whole model, so that the baseline
# could send nothing during the backward pass.
LAYER_BYTES = 600_000


class Case(NamedTuple):
    """An emulated cluster, and the two strategies that train on it.

    Attributes:
        workers: The number of workers.
        step_seconds: How long a normal worker computes an equal part of the global batch.
        slow_counts: How many workers are slow in each phase of `PHASE_STEPS`; the list repeats.
        systems: The options of `SyncReplicasStrategy` by their label, with the baseline first.
        emulation: Describes the delays or the link.
        remark: Explains the result.
    """

    workers: int
    step_seconds: float
    slow_counts: tuple[int, ...]
    systems: dict[str, dict[str, Any]]
    emulation: str
    remark: str


CASES = {
    "backup_worker": Case(
        workers=4,
        step_seconds=0.1,
        slow_counts=(1,),
        systems={"default": {}, "backup_workers=1": {"backup_workers": 1}},
        emulation=f"one worker is {SLOWDOWN} times slower, drawn again every {PHASE_STEPS} steps",
        remark="The backup worker is no extra machine: each worker computes a third of the batch\n"
        "instead of a quarter, and sleeps longer for it. Without a slow worker, that loses time.",
    ),
    "learned_cutoff": Case(
        workers=4,
        step_seconds=0.1,
        slow_counts=(0, 1, 2),
        systems={"default": {}, "LearnedCutoff()": {"cutoff": LearnedCutoff()}},
        emulation=f"0, 1 and 2 random workers are {SLOWDOWN} times slower in turn, for "
        f"{PHASE_STEPS} steps each",
        remark="The cutoff learns which workers are slow, and drops their gradients. Its updates\n"
        "therefore use fewer examples, which can cost accuracy.",
    ),
    "priority_propagation": Case(
        workers=2,
        step_seconds=0.2,
        slow_counts=(0,),
        systems={
            "FifoPropagation()": {
                "propagation": FifoPropagation(),
                "bucket_bytes": LAYER_BYTES,
                **LINK,
            },
            "PriorityPropagation()": {"propagation": PriorityPropagation(), **LINK},
        },
        emulation=f"a link of {1000 * LINK['limit_gbps']:g} Mb/s, on which sending the gradients "
        "takes as long as computing them",
        remark="The baseline sends each layer during the backward pass. Priorities also overlap\n"
        "the next forward pass. A job on several hosts chooses them by itself if they are faster.",
    ),
}

_CASE = flags.DEFINE_enum("case", None, list(CASES), "The mechanism to compare.", required=True)
_STEPS = flags.DEFINE_integer("steps", 90, "Training steps of each system.", lower_bound=2)
_SEED = flags.DEFINE_integer(
    "seed", 1, "Seed of the weights, the order of the data and the delays.", lower_bound=0
)


def draw_step_seconds(case: Case, steps: int, seed: int) -> np.ndarray:
    """Returns the time for an equal part of the global batch, as [step, worker]."""
    random = np.random.default_rng(seed)
    seconds = np.full((steps, case.workers), case.step_seconds)
    for phase, start in enumerate(range(0, steps, PHASE_STEPS)):
        count = case.slow_counts[phase % len(case.slow_counts)]
        slow = random.choice(case.workers, count, replace=False)
        seconds[start : start + PHASE_STEPS, slow] *= SLOWDOWN
    return seconds


def train_systems(case: Case, step_seconds: np.ndarray, seed: int) -> list[dict[str, float]]:
    """Runs on every worker, and returns its measurements of each system."""
    # Only the workers need TensorFlow, which takes seconds to import.
    import paced_training

    return [paced_training.train(options, step_seconds, seed) for options in case.systems.values()]


def print_results(case: Case, by_worker: list[list[dict[str, float]]]) -> None:
    """Prints a line for each system, and the speed-up."""
    print(f"\n{'':<22}  seconds after the first step  test accuracy  examples per update")
    times = []
    for label, results in zip(case.systems, zip(*by_worker, strict=True), strict=True):
        # The time lasts until even a straggler has the final weights.
        seconds = max(r["ended_at"] for r in results) - min(r["first_step_at"] for r in results)
        times.append(seconds)
        accuracy, examples = results[0]["accuracy"], results[0]["examples_per_update"]
        print(f"{label:<22}  {seconds:>28.1f}  {accuracy:>13.3f}  {examples:>19.0f}")
    print(f"\nSpeed-up: {times[0] / times[1]:.2f}. The first step is omitted, because it traces.")
    print(case.remark)


def main(argv: list[str]) -> None:
    """Describes the case, runs its job, and prints the comparison."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags. Received: {argv[1:]}. Write --name=value.")
    case = CASES[_CASE.value]
    print(
        f"{case.workers} workers on this host train on the digits for {_STEPS.value} steps, with "
        f"{' and then with '.join(case.systems)}.\n"
        f"Sleeps stand in for an accelerator: {case.step_seconds:g} s for 1/{case.workers} of the "
        f"batch, in proportion to a worker's examples.\nEmulated: {case.emulation}.",
        flush=True,
    )
    step_seconds = draw_step_seconds(case, _STEPS.value, _SEED.value)
    arguments = (case, step_seconds, _SEED.value)
    print_results(case, tf_syncdist.run(train_systems, arguments, num_workers=case.workers))


if __name__ == "__main__":
    app.run(main)
