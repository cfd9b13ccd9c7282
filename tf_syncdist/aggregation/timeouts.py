"""The periodic checks of a shard: missed heartbeats, expired deadlines and long waits."""

from collections.abc import Callable

from tf_syncdist.aggregation.centers import Centers
from tf_syncdist.aggregation.coordination.ends import Ends
from tf_syncdist.aggregation.coordination.hung_workers import HungWorkers
from tf_syncdist.aggregation.coordination.state_relay import StateRelay
from tf_syncdist.aggregation.joining import Joining
from tf_syncdist.aggregation.leadership import Leadership
from tf_syncdist.aggregation.notices import Notices
from tf_syncdist.aggregation.reduce.delivery import Delivery
from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.control.lifecycle import Phase

# A shard gives up when no worker has been connected for this long.
_ALONE_SECONDS = 60.0


class Timeouts(JobPart):
    """Checks the deadlines of the job's parts in order; calls `after` with the closed slices."""

    def __init__(
        self,
        shard: Shard,
        leadership: Leadership,
        joining: Joining,
        delivery: Delivery,
        centers: Centers,
        relay: StateRelay,
        hung_workers: HungWorkers,
        ends: Ends,
        notices: Notices,
        after: Callable[[tuple[Closed, ...]], None],
    ) -> None:
        super().__init__(shard)
        self._leadership, self._joining, self._delivery = leadership, joining, delivery
        self._centers, self._relay, self._hung_workers = centers, relay, hung_workers
        self._ends, self._notices, self._after = ends, notices, after
        self._last_connected_at = self._clock()

    def check(self, now: float) -> None:
        lifecycle, leadership = self._leadership.lifecycle, self._leadership
        self._joining.start_if_ready()
        leadership.apply(lifecycle.on_tick(leadership.recovery_time, self._rounds.has_ended_early))
        if lifecycle.is_frozen:
            return
        self._check_heartbeats(now)
        leadership.request_missing_states()
        self._after(() if lifecycle.recovery else self._rounds.tick(now))
        if lifecycle.recovery is None:
            self._delivery.announce_overdue()
            self._relay.tick()
            self._centers.tick(leadership.membership.has_quorum)
        for worker, outbox in self._streams.items():
            outbox.is_silent = worker not in self._roster.responsive
            outbox.flush()
        if lifecycle.phase is Phase.SERVING and self.shard.config.is_coordinator:
            self._hung_workers.tick(now, self._relay.sources)
        self._report_waits()
        # Workers that never connect must not keep the service alive.
        if self._streams:
            self._last_connected_at = now
        elif now - self._last_connected_at > _ALONE_SECONDS:
            leadership.apply(lifecycle.on_no_workers(self._ends.is_over))
        if lifecycle.phase is Phase.SERVING and self.shard.config.is_coordinator:
            leadership.check_placement(self._ends.is_over)

    def _check_heartbeats(self, now: float) -> None:
        present, responsive_before = self._roster.expected, self._roster.responsive
        expired = self._leadership.detector.on_tick(now, self._rounds.rounds)
        for worker in present & (responsive_before - self._roster.responsive):
            self._notices.gone(worker, f"missed its heartbeats ({self._notices.last_seen(worker)})")
        for worker in present & (self._roster.responsive - responsive_before):
            self._log(f"worker {worker} is responsive again")
        for worker in expired:
            self._joining.release(worker)

    def _report_waits(self) -> None:
        waits = {
            **self._relay.waits(),
            "the central model has not been uploaded": self._centers.waits(),
        }
        if self._leadership.lifecycle.phase is Phase.FORMING and self.shard.config.has_rounds:
            waits["the job has not started"] = self._leadership.membership.never_connected
        self._notices.look(waits, self._hung_workers.waits())
