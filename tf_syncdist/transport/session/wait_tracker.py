"""A worker's side of `control/hang_detector.py`: its waits and their deadlines. No clocks."""

import dataclasses
import math

from tf_syncdist.cluster.skip_count import SkipCount
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Evictions extend a wait to at most this many timeouts: one to find the hung worker, one in case it
# was still making progress, and one for the failover or restart that follows.
_MAX_TIMEOUTS = 3


@dataclasses.dataclass(slots=True, eq=False)
class BlockingWait:
    """One thread's wait for the job.

    Attributes:
        event: Describes the awaited event.
        since: When the wait began or last made progress.
        own_timeout: The caller's timeout. Such a wait evicts no worker, and is not extended.
    """

    event: str
    since: float
    own_timeout: float | None = None


class WaitTracker:
    """Tracks whether a worker waits for the job or runs its own code.

    Heartbeat threads call it without the session's lock.

    Attributes:
        peer_skipped_at: When another worker was last reported to have skipped more input.
    """

    def __init__(self, timeout_seconds: float, now: float) -> None:
        self._timeout_seconds = timeout_seconds
        self._waits: set[BlockingWait] = set()
        self._busy_since, self._extended_at = now, -math.inf
        self._has_trained = False
        self.peer_skipped_at = -math.inf
        self._skips = SkipCount()

    def begin(self, wait: BlockingWait) -> None:
        """Records that the worker is blocked. Idempotent."""
        self._waits.add(wait)

    def end(self, wait: BlockingWait, now: float) -> None:
        """Records the end of a wait, unless it has never blocked the worker."""
        if wait in self._waits:
            self._busy_since = now
            self._waits.remove(wait)

    def on_step(self, now: float) -> None:
        """Records progress, which a worker that is catching up makes without any wait."""
        self._busy_since, self._has_trained = now, True

    def on_skip(self, skips: SkipCount) -> None:
        """Records how far this worker has skipped input, which is progress too."""
        self._skips = skips

    def extend(self, now: float) -> None:
        """Postpones the deadlines, because the coordinator will evict the workers that block."""
        self._extended_at = now

    def deadline(self, wait: BlockingWait, prompted_at: float = -math.inf) -> float:
        """Returns when a wait times out, given when worker 0 last waited for the user."""
        since, timeout = max(wait.since, prompted_at), self._timeout_seconds
        if wait.own_timeout:
            return since + wait.own_timeout
        since = max(since, self.peer_skipped_at)
        return min(max(since, self._extended_at) + timeout, since + _MAX_TIMEOUTS * timeout)

    def activity(self, now: float, prompted_at: float) -> pb.Activity:
        """Returns the report for a heartbeat. Time at a prompt of worker 0 evicts no worker."""
        activity = pb.Activity(timeout_seconds=self._timeout_seconds, has_trained=self._has_trained)
        activity.skip_advances = self._skips.advances
        wait = min(self._waits.copy(), key=lambda one: one.since, default=None)
        if wait is None:
            since = max(self._busy_since, prompted_at, self._skips.advanced_at)
            activity.busy_seconds = now - since
        else:
            activity.awaited_event, activity.wait_seconds = wait.event, now - wait.since
            since = max(wait.since, prompted_at, self.peer_skipped_at)
            has_expired = now - since >= self._timeout_seconds
            activity.is_overdue = has_expired and not wait.own_timeout
        return activity
