"""The one verdict on a job's stragglers, which the dashboard and the reports print. No I/O."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.balancing import pause_limit
from tf_syncdist.balancing.proportions import Shares, by_speed
from tf_syncdist.cutoff import BackupWorkers, LearnedCutoff
from tf_syncdist.observability.diagnosis import MeasuredUpdates, diagnose_workers
from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import Trait, Traits, traits_named
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.simulation.jobs import simulate

# The smallest speed-up for which an option is recommended.
_MIN_GAIN = 1.1
# Planning an update takes about a millisecond, for which the final report waits.
_MAX_PLANNED_UPDATES = 300
_MIN_UPDATES = 10
_MAX_NAMED = 3
_CUTOFFS = {Trait.CUTOFF, Trait.CUTOFF_WITH_SHARES}
_FIXED_SHARES = "the shares of a divided source follow the speeds between passes, or never"
_NO_REMEDY = "no option is expected to gain 10 % in this job; see docs/cutoffs.md"


class SpeedVerdict(NamedTuple):
    """The default is the verdict on a healthy job.

    Attributes:
        headline: The finding in a few words.
        lines: The loss, its cause and the advice.
        helps: Whether that advice is expected to help.
        slow: The workers that are slow in most steps.
    """

    headline: str = ""
    lines: tuple[str, ...] = ()
    helps: bool = False
    slow: tuple[int, ...] = ()


def updates_of(reply: pb.ReportReply, limit: int | None = None) -> MeasuredUpdates | None:
    """Returns the times of a report's last `limit` updates, or `None` if there are too few."""
    samples = reply.recent_updates[-max(limit, _MIN_UPDATES) if limit else 0 :]
    if len(samples) < _MIN_UPDATES or not reply.sampled_workers:
        return None
    return MeasuredUpdates(
        np.array([sample.compute_seconds for sample in samples]),
        np.array([sample.other_seconds for sample in samples]),
        float(np.median([sample.communication_seconds for sample in samples])),
        np.array([sample.input_seconds for sample in samples]),
    )


def verdict_of(reply: pb.ReportReply) -> SpeedVerdict | None:
    """Returns the verdict on a report with recent updates, or `None` if there are too few."""
    if (updates := updates_of(reply)) is None:
        return None
    shares = tuple(reply.worker_shares) or (1,) * len(reply.workers)
    return judge(updates, traits_named(reply.traits), shares, reply.sampled_workers)


def judge(
    updates: MeasuredUpdates, job: Traits, shares: Shares = (), workers: Sequence[int] = ()
) -> SpeedVerdict | None:
    """Names the cause of waiting and its remedy, if known yet. `workers` label the columns."""
    workers, busy = workers or range(updates.compute.shape[1]), updates.busy_seconds
    found = diagnose_workers(updates, len(updates.compute))
    waiting, total = found.waiting_seconds, updates.update_seconds()
    # An elastic job balances its workers as finely as its pieces allow.
    if not waiting or (Trait.ELASTIC in job and found.slow and found.between_steps is None):
        return None if found.is_premature else SpeedVerdict()
    takes = "would, without the cutoff, take" if job & _CUTOFFS else "takes"
    loss = (
        f"waiting for the slowest worker {takes} {100 * waiting / total:.0f} % of an update: "
        f"{1000 * waiting:.0f} of {1000 * total:.0f} ms"
    )
    slow = tuple(workers[column] for column in found.slow)
    if found.between_steps is not None:
        worker, reads = workers[found.between_steps], updates.is_input_bound(found.between_steps)
        headline = f"Worker {worker} {'waits for input' if reads else 'spends time in callbacks'}."
        cause = f"worker {worker} loses that time in its input pipeline or callbacks"
        remedy = "check its input" if reads else "save or log less often, or in the background"
    elif slow:
        headline = f"{names(slow, 'is', 'are')} slow."
        subject = "one machine is" if len(slow) == 1 else f"{len(slow)} machines are"
        times = (f"worker {workers[c]} needs {1000 * busy[c]:.0f} ms" for c in found.slow[:4])
        cause = f"{subject} slow: {', '.join(times)}, and the fastest {1000 * busy.min():.0f} ms"
        current = tuple(shares[worker] for worker in workers) if shares else ()
        remedy = _about_slow_host(updates, job, current, has_all=len(current) == len(shares))
    elif found.pausing is not None:
        headline = f"Worker {workers[found.pausing]} is slow in some steps."
        cause = f"worker {workers[found.pausing]} is slow in some steps, as on a throttled host"
        remedy = _about_random_delays(updates, job)
    else:
        headline = "The straggler varies from step to step."
        cause = "the delays are random: the slowest worker varies"
        remedy = _about_random_delays(updates, job)
    return SpeedVerdict(headline, (loss, cause, remedy or _NO_REMEDY), bool(remedy), slow)


def names(workers: Sequence[int], one: str, many: str) -> str:
    """Returns the beginning of a sentence about workers, such as "Workers 0 and 2 are"."""
    if len(workers) == 1:
        return f"Worker {workers[0]} {one}"
    if len(workers) > _MAX_NAMED:
        return f"{len(workers)} workers, including worker {workers[0]}, {many}"
    *others, last = map(str, workers)
    return f"Workers {', '.join(others)} and {last} {many}"


def _about_slow_host(updates: MeasuredUpdates, job: Traits, current: Shares, has_all: bool) -> str:
    """A list of shares can be advised only if `updates` has the times of all workers."""
    equal = (1,) * updates.compute.shape[1]
    before = np.array(current or equal) / sum(current or equal)
    compute = np.maximum(np.median(updates.compute, axis=0), 1e-6)
    best = by_speed((compute / before).tolist()) or equal
    gain = updates.update_seconds() / updates.update_seconds(np.array(best) / sum(best) / before)
    change = advise(Problem.SLOW_HOST, job)
    if gain < _MIN_GAIN:
        return ""
    if job >= {Trait.AUTO_SHARES, Trait.WHOLE_BATCHES}:
        listed = f"pass worker_shares={list(best)} if no host will be lost, or " if has_all else ""
        return f"{_FIXED_SHARES}: {listed}remove `whole_batches`, so that they change at any step"
    if not (change or (has_all and Trait.LISTED_SHARES in job)):
        return ""
    if change and (
        Trait.ELASTIC in change.add or not has_all or job & {Trait.CUTOFF, Trait.PARTIAL}
    ):
        return f"{change} would give slow machines less of each batch, and keep their examples"
    alternative = ' or "auto"' if change and Trait.AUTO_SHARES in change.add else ""
    return (
        f"worker_shares={list(best)}{alternative} would make steps about {gain:.1f} times as fast, "
        "with all data, if their time is proportional to the examples"
    )


def learned_cutoff_gain(updates: MeasuredUpdates) -> float | None:
    """Returns how much faster `LearnedCutoff` makes steps, unless its throughput gains little."""
    seconds = updates.seconds()[-_MAX_PLANNED_UPDATES:]
    job = simulate(seconds, LearnedCutoff(), late_workers_stay_busy=True)
    gain = float(seconds.max(axis=1).sum() / job.round_seconds.sum())
    used = job.contributions.mean() / seconds.shape[1]
    return gain if gain * used >= _MIN_GAIN else None


def lossless_cutoff_gain(updates: MeasuredUpdates) -> float | None:
    """Returns how much faster `LearnedCutoff` makes steps with automatic shares, unless little."""
    arrivals = np.sort(updates.seconds(), axis=1)
    gaps, rounds = np.sort(np.diff(arrivals).max(axis=1)), arrivals[:, -1]
    part = 1 / arrivals.shape[1]
    cost = pause_limit.cost_of_repeating(float(np.median(rounds)), part)
    limit = pause_limit.best_limit(gaps, cost, part)
    (lost,) = pause_limit.lost_seconds(gaps, np.array([limit]), cost, part)
    gain = float(rounds.sum() / (rounds.sum() - gaps.sum() + lost))
    return gain if gain >= _MIN_GAIN else None


def _about_random_delays(updates: MeasuredUpdates, job: Traits) -> str:
    in_the_way = job & {Trait.WHOLE_BATCHES, Trait.LISTED_SHARES}
    if job & _CUTOFFS or not (change := advise(Problem.RANDOM_DELAYS, job - in_the_way)):
        return ""
    option = "cutoff=tf_syncdist.cutoff.LearnedCutoff()"
    if Trait.CUTOFF_WITH_SHARES in change.add:
        gain, how = lossless_cutoff_gain(updates), "with all data"
        option = option if Trait.AUTO_SHARES in job else f'worker_shares="auto", {option}'
    elif Trait.LISTED_SHARES in job:
        return ""
    else:
        gain, how = learned_cutoff_gain(updates), "by dropping delayed gradients"
        if not gain:
            return "" if in_the_way else _about_backups(updates)
    if not gain:
        return ""
    effect = f"make steps about {gain:.1f} times as fast, {how}"
    if Trait.WHOLE_BATCHES in job:
        return f"if the input keeps up without `whole_batches`, {option} could {effect}"
    return f"{option} would {effect}; see docs/cutoffs.md"


def _about_backups(updates: MeasuredUpdates) -> str:
    workers, gains = updates.compute.shape[1], {0: 1.0}
    for count in {1, 2, workers // 16, workers // 8} & {*range(1, workers // 2 + 1)}:
        # The global batch stays the same, so each worker's part of it grows.
        seconds = updates.seconds(workers / (workers - count))
        job = simulate(seconds, BackupWorkers(count), late_workers_stay_busy=True)
        gains[count] = updates.update_seconds() / job.round_seconds.mean()
    best = max(gains, key=gains.__getitem__)
    if gains[best] < _MIN_GAIN:
        return ""
    return (
        f"backup_workers={best} would make steps about {gains[best]:.1f} times as fast, by "
        "dropping the gradients of the slowest; see docs/cutoffs.md"
    )
