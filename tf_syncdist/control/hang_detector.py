"""Decides which workers block the job, and when they are evicted. No I/O, clocks or locks.

A hung worker still sends heartbeats, so the failure detector does not notice it. Each heartbeat
therefore says whether the worker is blocked in a wait for the job, or else for how long it has been
running its own code. One rule then covers rounds, collectives and state transfers.

A worker that skips input makes progress, so each of its advances restarts all workers' timeouts.

The reply asks an evicted worker to leave. That needs no vote, so it also works with two workers.
"""

from collections.abc import Collection, Mapping

from tf_syncdist.control.roster import Roster
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Shorter waits are part of every step.
_MIN_WAIT_SECONDS = 1.0
# A worker that has waited within this fraction of its timeout is slow, but makes progress.
_MIN_BUSY_FRACTION = 0.5


def is_stuck(activity: pb.Activity) -> bool:
    """Returns whether a worker has been busy for so long that it may be evicted."""
    return activity.busy_seconds > _MIN_BUSY_FRACTION * activity.timeout_seconds


class HangDetector:
    """The coordinator's view of which workers wait for which.

    Attributes:
        blocking: The workers that run their own code while others wait.
        awaited_event: Describes what the longest of those waits is for.
    """

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._activities: dict[int, pb.Activity] = {}
        # The roster version at each worker's last heartbeat.
        self._versions: dict[int, int] = {}
        # For each worker that rounds have left behind: its step, and since when it has been there.
        self._lagging: dict[int, tuple[int, float]] = {}
        self._evicted: set[int] = set()
        self._expects_eviction = False
        # The workers that have yet to learn of the latest advance of a worker that skips input.
        self._unaware: set[int] = set()
        self.blocking: frozenset[int] = frozenset()
        self.awaited_event = ""

    def on_connect(self, worker: int) -> None:
        """Forgets what may have been true of a worker's previous incarnation."""
        self._activities.pop(worker, None)
        self._lagging.pop(worker, None)
        self._evicted.discard(worker)

    def on_heartbeat(self, worker: int, activity: pb.Activity) -> pb.HangVerdict:
        """Records what a worker is doing; returns the reply."""
        previous = self._activities.get(worker, pb.Activity())
        self._activities[worker], self._versions[worker] = activity, self._roster.version
        if activity.skip_advances > previous.skip_advances:
            self._unaware = set(self._activities) - {worker}
            self._lagging.pop(worker, None)
            self._evicted.discard(worker)
        if worker in self._evicted:
            return pb.EVICTED
        if worker in self._unaware:
            self._unaware.remove(worker)
            activity.is_overdue = False
            return pb.SKIP_ADVANCED
        return pb.KEEP_WAITING if self._expects_eviction else pb.NO_HANG

    def on_tick(
        self, now: float, lagging: Mapping[int, int], sources: Collection[int], is_job_over: bool
    ) -> None:
        """Decides again, from the latest heartbeats.

        Args:
            now: The current time.
            lagging: The step of each worker without which later rounds have closed.
            sources: The workers that have been asked for their training state.
            is_job_over: Whether the job has ended or failed.
        """
        self._evicted, self._expects_eviction = set(), False
        live = {w: activity for w, activity in self._activities.items() if w in self._roster.live}
        self._check_waits(live)
        previous, self._lagging = self._lagging, {}
        for worker in lagging.keys() & live.keys():
            step, since = previous.get(worker, (None, now))
            since = since if step == lagging[worker] else now
            self._lagging[worker], activity = (lagging[worker], since), live[worker]
            # Otherwise an eviction gains nothing, and the worker may still wake up.
            is_useful = activity.will_restart or worker in sources or is_job_over
            # A restarted worker may need long to load its data, or to save a restored result.
            is_expected = activity.has_trained or worker in self._roster.awaited
            if is_stuck(activity) and is_useful and is_expected:
                self._expects_eviction = True
                if now - since > activity.timeout_seconds:
                    self._evicted.add(worker)

    def _check_waits(self, live: Mapping[int, pb.Activity]) -> None:
        up_to_date = self._roster.awaited
        waiting = {w for w in live if live[w].wait_seconds >= _MIN_WAIT_SECONDS}
        busy = frozenset(w for w in live if live[w].busy_seconds >= _MIN_WAIT_SECONDS)
        # Only a few collectives wait for a worker that is catching up.
        self.blocking = (busy & up_to_date or busy) if waiting else frozenset()
        if not self.blocking:
            return
        self.awaited_event = live[max(waiting, key=lambda w: live[w].wait_seconds)].awaited_event
        voters = waiting & up_to_date
        if not voters or 2 * len(voters) < len(up_to_date):
            return
        self._expects_eviction = True
        # A change of the roster, such as another eviction, may have ended a reported wait.
        voters = {w for w in voters - self._unaware if self._versions[w] == self._roster.version}
        if any(live[w].is_overdue for w in voters):
            self._evicted.update(worker for worker in self.blocking if is_stuck(live[worker]))

    def leaves_too_few(self, worker: int, num_workers: int) -> bool:
        """Returns whether a job that is not elastic must fail if a timeout removes this worker.

        The cause may recur, as a slow callback does on each new chief. The last workers must not
        then finish on a small part of the data and report success.
        """
        roster, activity = self._roster, self._activities.get(worker)
        if activity is None or activity.will_restart or worker not in roster.awaited:
            return False
        return 2 * len(roster.expected - {worker}) <= num_workers
