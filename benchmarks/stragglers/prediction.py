"""Predicts the jobs with random delays in the simulator, from the step times that they will get."""

import numpy as np

from benchmarks.stragglers import scenarios
from tf_syncdist.cutoff import BackupWorkers
from tf_syncdist.simulation.jobs import simulate


def step_ends(name: str, system: str, seed: int) -> list[float]:
    """Returns the predicted seconds from the end of the first step to the end of each step."""
    scenario, options = scenarios.SCENARIOS[name], scenarios.OPTIONS[system]
    backups = options.get("backup_workers", 0)
    # Backup workers do not count in the division of the batch, so each part is larger.
    part_seconds = scenario.step_seconds * scenario.workers / (scenario.workers - backups)
    steps = scenario.max_epochs * scenarios.STEPS_PER_EPOCH
    seconds = part_seconds * scenarios.slowdowns(name, seed, None)[:steps]
    policy = options.get("cutoff", BackupWorkers(backups))
    ends = np.cumsum(simulate(seconds, policy, late_workers_stay_busy=True).round_seconds)
    return (ends - ends[0]).round(3).tolist()
