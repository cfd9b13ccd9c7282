"""Names the cause of waiting and its remedy, once early in a job and in its final report."""

import contextlib
import threading
import time

import numpy as np

from tf_syncdist.balancing.proportions import Shares, by_speed
from tf_syncdist.cutoff import waits_for_all
from tf_syncdist.errors import SyncDistError
from tf_syncdist.observability.aggregator_delays import SAMPLE_SECONDS, DelayHistory
from tf_syncdist.observability.diagnosis import MeasuredUpdates, WorkerDiagnosis, diagnose_workers
from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import Trait, Traits
from tf_syncdist.simulation import straggler_remedies
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

# The chief first checks after this long, and then at doubling intervals until it has advice.
_FIRST_CHECK_SECONDS = 30.0
_MIN_UPDATES = 10
_MAX_NAMED = 4


def describe(updates: MeasuredUpdates, job: Traits, current: Shares = ()) -> tuple[list[str], bool]:
    """Returns the loss, its cause and the advice, and whether that is expected to help."""
    found = diagnose_workers(updates, len(updates.compute))
    waiting, total, slow = found.waiting_seconds, updates.update_seconds(), found.slow
    if not waiting:
        return [], False
    loss = (
        f"waiting for the slowest worker takes {100 * waiting / total:.0f} % of an update: "
        f"{1000 * waiting:.0f} of {1000 * total:.0f} ms"
    )
    if slow and slow[0] in found.input_bound:
        remedy = f"worker {slow[0]} loses that time in its input pipeline or callbacks; check those"
    elif slow:
        remedy = _about_slow_host(updates, job, current)
    else:
        remedy = _about_random_delays(updates, job)
    no_remedy = "no option is expected to gain 10 % in this job; see docs/cutoffs.md"
    return [loss, _cause(found, updates.busy_seconds), remedy or no_remedy], bool(remedy)


def _cause(found: WorkerDiagnosis, busy: np.ndarray) -> str:
    slow = found.slow
    if found.pausing is not None:
        return f"worker {found.pausing} is slow in some steps, as on a throttled host"
    if not slow:
        return "the delays are random: the slowest worker varies"
    named = ", ".join(f"worker {w} needs {1000 * busy[w]:.0f} ms" for w in slow[:_MAX_NAMED])
    subject = "one machine is" if len(slow) == 1 else f"{len(slow)} machines are"
    return f"{subject} slow: {named}, and the fastest {1000 * busy.min():.0f} ms"


def _about_slow_host(updates: MeasuredUpdates, job: Traits, current: Shares) -> str:
    if not all(current):
        return ""  # The time of a worker without a share says nothing about its speed.
    equal = (1,) * updates.compute.shape[1]
    before = np.array(current or equal) / sum(current or equal)
    compute = np.maximum(np.median(updates.compute, axis=0), 1e-6)
    best = by_speed((compute / before).tolist()) or equal
    gain = updates.update_seconds() / updates.update_seconds(np.array(best) / sum(best) / before)
    change = advise(Problem.SLOW_HOST, job)
    if gain < straggler_remedies.MIN_GAIN:
        return ""
    if job >= {Trait.AUTO_SHARES, Trait.WHOLE_BATCHES}:
        return "without `whole_batches`, the shares could follow the speeds at any step"
    if not (change or Trait.LISTED_SHARES in job):
        return ""
    if change and Trait.ELASTIC in change.add:
        return f"{change} would give slow machines less of each batch; see docs/elastic.md"
    alternative = ' or "auto"' if change and Trait.AUTO_SHARES in change.add else ""
    return (
        f"worker_shares={list(best)}{alternative} would make steps about {gain:.1f} times as fast, "
        "with all data, if their time is proportional to the examples"
    )


def _about_random_delays(updates: MeasuredUpdates, job: Traits) -> str:
    if not advise(Problem.RANDOM_DELAYS, job):
        return ""
    if not (gain := straggler_remedies.learned_cutoff_gain(updates)):
        return "" if Trait.AUTO_SHARES in job else _about_backups(updates)
    return (
        f"cutoff=tf_syncdist.cutoff.LearnedCutoff() would make steps about {gain:.1f} times as "
        "fast, by dropping the gradients of delayed workers; see docs/cutoffs.md"
    )


def _about_backups(updates: MeasuredUpdates) -> str:
    workers = updates.compute.shape[1]
    # The global batch stays the same, so each worker's part of it grows.
    alternatives = [
        straggler_remedies.with_backup_workers(updates, count, workers / (workers - count))
        for count in sorted({0, 1, 2, workers // 16, workers // 8})
        if count <= workers // 2
    ]
    if (best := straggler_remedies.best_backup_workers(alternatives)) is None:
        return ""
    count, gain = best
    return (
        f"backup_workers={count} would make steps about {gain:.1f} times as fast, by dropping the "
        "gradients of the slowest; see docs/cutoffs.md"
    )


class StragglerAdvice:
    """Fetches the times of a job that waits for all workers, and describes them.

    Attributes:
        aggregator_delays: Sampled under every cutoff and on every worker, as any may become chief.
    """

    def __init__(self, worker: Worker, options: ReplicaOptions) -> None:
        self._worker, self._options = worker, options
        self._applies = waits_for_all(options.cutoff) and not (options.elastic or options.partial)
        # Automatic shares apply the remedy themselves.
        self._checks_early = self._applies and not options.worker_shares.is_auto
        self._interval = _FIRST_CHECK_SECONDS
        self._checked_at: float | None = None
        self.aggregator_delays = DelayHistory()
        self._sample_at = 0.0

    def after_round(self) -> None:
        now = time.monotonic()
        if now >= self._sample_at:
            self._sample_at, session = now + SAMPLE_SECONDS, self._worker.session
            self.aggregator_delays.add(session.late_hosts, session.idle_hosts)
        if not self._checks_early:
            return
        self._checked_at = self._checked_at or now
        if now - self._checked_at > self._interval:
            self._checked_at, self._interval = now, 2 * self._interval
            if self._worker.is_chief:
                # Training must not wait for the aggregator's answer.
                threading.Thread(target=self._check, name="tf_syncdist_advice", daemon=True).start()

    def lines(self) -> list[str]:
        return self._describe()[0] if self._applies else []

    def _check(self) -> None:
        # gRPC raises a `ValueError` if the worker has closed the channel in the meantime.
        with contextlib.suppress(SyncDistError, ValueError):
            lines, helps = self._describe()
            if helps:
                self._checks_early = False
                say("; ".join(lines))

    def _describe(self) -> tuple[list[str], bool]:
        session = self._worker.session
        samples = session.report(with_updates=True).recent_updates
        if len(samples) < _MIN_UPDATES:
            return [], False
        updates = MeasuredUpdates(
            np.array([sample.compute_seconds for sample in samples]),
            np.array([sample.other_seconds for sample in samples]),
            float(np.median([sample.communication_seconds for sample in samples])),
        )
        job = self._worker.traits
        if len(self._worker.controller.last_plans) > 1 and not self._options.low_rank():
            job |= {Trait.NEEDS_ALL_WORKERS}
        return describe(updates, job, session.worker_shares)
