"""Fetches the verdict on stragglers, once early in a job and in its final report."""

import contextlib
import threading
import time

from tf_syncdist.errors import SyncDistError
from tf_syncdist.observability.aggregator_delays import SAMPLE_SECONDS, DelayHistory
from tf_syncdist.simulation.speed_verdict import SpeedVerdict, verdict_of
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

# The chief first checks after this long, and then at doubling intervals until it has advice.
_FIRST_CHECK_SECONDS = 30.0


class StragglerAdvice:
    """Prints the verdict on the coordinator's step times.

    Attributes:
        aggregator_delays: Sampled under every cutoff and on every worker, as any may become chief.
    """

    def __init__(self, worker: Worker, options: ReplicaOptions) -> None:
        self._worker = worker
        # Automatic shares apply the remedy themselves, unless a divided source delays it.
        self._checks_early = not options.worker_shares.is_auto or options.divides_source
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

    def verdict(self) -> SpeedVerdict:
        return verdict_of(self._worker.session.report(with_updates=True)) or SpeedVerdict()

    def _check(self) -> None:
        # gRPC raises a `ValueError` if the worker has closed the channel in the meantime.
        with contextlib.suppress(SyncDistError, ValueError):
            if (verdict := self.verdict()).helps:
                self._checks_early = False
                say("; ".join(verdict.lines))
