"""Names the cause of waiting and its remedy, once early in a job and in its final report."""

import contextlib
import threading
import time
from typing import NamedTuple

import numpy as np

from tf_syncdist.cutoff import waits_for_all
from tf_syncdist.errors import SyncDistError
from tf_syncdist.observability.aggregator_delays import SAMPLE_SECONDS, DelayHistory
from tf_syncdist.observability.diagnosis import MeasuredUpdates, WorkerDiagnosis, diagnose_workers
from tf_syncdist.simulation import straggler_remedies
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.training.balancing import shares
from tf_syncdist.training.data.iterators import WorkerDataset
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.job.worker import Worker
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.tf_internals.variables import recurrent_states

# The chief first checks after this long, and then at doubling intervals until it has advice.
_FIRST_CHECK_SECONDS = 30.0
_MIN_UPDATES = 10
_MAX_NAMED = 4


class Remedies(NamedTuple):
    """The job's current shares, and the options that its script and its model allow."""

    current: shares.Shares = ()
    allows_shares: bool = True
    allows_backup_workers: bool = True


def describe(updates: MeasuredUpdates, remedies: Remedies) -> tuple[list[str], bool]:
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
    else:
        first_choice = _about_shares if slow else _about_learned_cutoff
        remedy = first_choice(updates, remedies) or _about_backups(updates, remedies)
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


def _about_shares(updates: MeasuredUpdates, remedies: Remedies) -> str:
    equal = (1,) * updates.compute.shape[1]
    before = np.array(remedies.current or equal) / sum(remedies.current or equal)
    compute = np.maximum(np.median(updates.compute, axis=0), 1e-6)
    best = shares.by_speed((compute / before).tolist()) or equal
    gain = updates.update_seconds() / updates.update_seconds(np.array(best) / sum(best) / before)
    if gain < straggler_remedies.MIN_GAIN or not remedies.allows_shares:
        return ""
    return (
        f'worker_shares={list(best)} or "auto" would make steps about {gain:.1f} times as fast, '
        "with all data, if their time is proportional to the examples"
    )


def _about_learned_cutoff(updates: MeasuredUpdates, remedies: Remedies) -> str:
    gain = remedies.allows_backup_workers and straggler_remedies.learned_cutoff_gain(updates)
    if not gain:
        return ""
    return (
        f"cutoff=tf_syncdist.cutoff.LearnedCutoff() would make steps about {gain:.1f} times as "
        "fast, by dropping the gradients of delayed workers; see docs/cutoffs.md"
    )


def _about_backups(updates: MeasuredUpdates, remedies: Remedies) -> str:
    if not remedies.allows_backup_workers:
        return ""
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
        # Automatic shares apply the remedy themselves after the first epoch.
        self._checks_early = self._applies and not options.worker_shares.is_auto
        self._remedies = Remedies()
        self._interval = _FIRST_CHECK_SECONDS
        self._checked_at: float | None = None
        self.aggregator_delays = DelayHistory()
        self._sample_at = 0.0

    def record_step(self, call: KerasCall | None, has_own_batches: bool) -> None:
        """Records which remedies a newly traced step allows; `call` is `None` in a custom loop."""
        options = self._options
        is_stateful = call is not None and bool(recurrent_states(call.model))
        is_divided = call is not None and not (call.is_legacy or has_own_batches)
        is_own = call is not None and isinstance(call.data, WorkerDataset)
        needs_all = options.deterministic or options.synchronize_batch_norm or options.worker_shares
        self._remedies = Remedies(
            allows_shares=is_divided and not (is_stateful or is_own),
            allows_backup_workers=not (is_stateful or needs_all),
        )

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
        remedies = self._remedies._replace(current=session.worker_shares)
        if len(self._worker.controller.last_plans) > 1 and not self._options.low_rank():
            # The loss or a layer may need the values of all workers.
            remedies = remedies._replace(allows_backup_workers=False)
        return describe(updates, remedies)
