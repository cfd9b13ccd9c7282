"""The jobs that each part runs for one system and seed. Finished jobs are not repeated."""

from __future__ import annotations

from typing import Any

from benchmarks.time_to_accuracy import scores, systems
from benchmarks.time_to_accuracy.experiment import Experiment
from benchmarks.time_to_accuracy.results import Row
from benchmarks.time_to_accuracy.systems import System

# A dense all-reduce takes this many times as long as the forward and backward passes.
_COMMUNICATION_RATIO = 5
_TIMING_STEPS = 50
_GRID_RATIO = 2


def slow_links(experiment: Experiment, system: System, seed: int, candidates: int) -> None:
    """Tunes the learning rate on unlimited links, then trains on slow links."""
    gbps = _link_gbps(experiment)
    # The table reports it.
    _compute_seconds(experiment, system.framework)
    tuned = systems.BY_NAME[system.tuned_as or system.name]
    best, is_at_edge = _tune(experiment, tuned, candidates, steps=experiment.task.steps, gbps=0)
    steps = _total_steps(experiment, system)
    row = experiment.run(
        "slow_links", system, steps=steps, rate=best["rate"], seed=seed, gbps=gbps, with_curve=True
    )
    _record(experiment, "slow_links", row, is_at_edge)


def equal_compute(experiment: Experiment, system: System, seed: int) -> None:
    """Times steps on slow links, with the faster framework padded to the slower one's time."""
    seconds = {name: _compute_seconds(experiment, name) for name in ("keras", "torch")}
    experiment.run(
        "equal_compute",
        system,
        steps=_TIMING_STEPS,
        rate=experiment.task.learning_rate,
        seed=seed,
        gbps=_link_gbps(experiment),
        padding_seconds=max(seconds.values()) - seconds[system.framework],
    )


def stragglers(experiment: Experiment, system: System, seed: int, candidates: int) -> None:
    """Tunes and trains with paced steps. The best tuning job is also the result of seed 0."""
    options: Row = {"steps": _total_steps(experiment, system), "with_curve": True}
    row, is_at_edge = _tune(experiment, system, candidates, **options)
    if seed:
        row = experiment.run("stragglers", system, rate=row["rate"], seed=seed, **options)
    _record(experiment, "stragglers", row, is_at_edge)


def _tune(
    experiment: Experiment, system: System, candidates: int, **options: Any
) -> tuple[Row, bool]:
    """Returns the job with the best validation score, and whether it is at the grid's edge."""
    task = experiment.task
    center = task.learning_rate * system.rate_factors.get(task.name, 1)
    rates = [center * _GRID_RATIO ** (i - candidates // 2) for i in range(candidates)]
    rows = [experiment.run("tuning", system, rate=rate, **options) for rate in rates]
    best = min(rows, key=lambda row: scores.cost(task.name, row["validation"]))
    return best, best["rate"] in (rates[0], rates[-1])


def _record(experiment: Experiment, part: str, row: Row, is_at_edge: bool) -> None:
    key = {"part": part, **{name: row[name] for name in ("task", "system", "seed")}}
    experiment.results.put(key, row | {"rate_is_at_edge": is_at_edge})


def _total_steps(experiment: Experiment, system: System) -> int:
    return experiment.task.steps * 3 // 2 if system.is_lossy else experiment.task.steps


def _compute_seconds(experiment: Experiment, framework: str) -> float:
    """Returns the time of the forward and backward passes while both hosts compute."""
    (system,) = (s for s in systems.COMPUTE_ONLY if s.framework == framework)
    return experiment.run("compute", system, steps=_TIMING_STEPS, rate=0, gbps=0)["step_seconds"]


def _link_gbps(experiment: Experiment) -> float:
    # In an all-reduce of two workers, each sends and receives one float32 per weight.
    seconds = _COMMUNICATION_RATIO * _compute_seconds(experiment, "keras")
    return 32e-9 * experiment.num_weights / seconds
