"""Simulates a job's measured updates with a cutoff. No I/O or clocks."""

from typing import NamedTuple

from tf_syncdist.cutoff import BackupWorkers, LearnedCutoff
from tf_syncdist.observability.diagnosis import MeasuredUpdates
from tf_syncdist.simulation.jobs import simulate

# The smallest speed-up for which an option is recommended.
MIN_GAIN = 1.1
# Planning an update takes about a millisecond, for which the final report waits.
_MAX_PLANNED_UPDATES = 300


class Alternative(NamedTuple):
    """The simulated throughput with backup workers. A gradient has the measured batch size."""

    backup_workers: int
    rounds_per_second: float
    gradients_per_second: float


def with_backup_workers(updates: MeasuredUpdates, count: int) -> Alternative:
    job = simulate(updates.seconds(), BackupWorkers(count), late_workers_stay_busy=True)
    return Alternative(count, 1 / float(job.round_seconds.mean()), job.throughput)


def learned_cutoff_gain(updates: MeasuredUpdates) -> float | None:
    """Returns how much faster `LearnedCutoff` makes steps, unless its throughput gains little."""
    seconds = updates.seconds()[-_MAX_PLANNED_UPDATES:]
    job = simulate(seconds, LearnedCutoff(), late_workers_stay_busy=True)
    gain = float(seconds.max(axis=1).sum() / job.round_seconds.sum())
    used = job.contributions.mean() / seconds.shape[1]
    return gain if gain * used >= MIN_GAIN else None
