"""The shards that one service process hosts, and when that process may end."""

import collections
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.leadership import ShardHistory
from tf_syncdist.aggregation.workers.outbox import Outbox
from tf_syncdist.aggregation.workers.rejections import refused
from tf_syncdist.control.actions import Reason, Rejection
from tf_syncdist.control.admission import slot_taken
from tf_syncdist.control.shard_config import MAX_WORKERS
from tf_syncdist.control.vouching import HungProcess
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# A process whose last heartbeat is older than this may have ended.
_ALIVE_SECONDS = 1.5

# After all shards have left, the process ends when no worker has probed it for this long.
_FORGOTTEN_SECONDS = 60.0
# The same for a process that has never had a shard, and whose workers may start much later.
_ABANDONED_SECONDS = 30 * 24 * 3600.0

# The process ends after this many unexpected errors within a minute.
_MAX_FAILURES, _MINUTE = 3, 60.0


class _Incarnation(NamedTuple):
    """A worker's process in a job here, until when it counts as alive, and the job's summary."""

    incarnation: int | None = None
    alive_until: float = -math.inf
    introduction: str = ""


class Shards:
    """One `Job` for each shard that workers have asked this aggregator to host.

    Most services have one shard, and get another when a machine is lost.

    Attributes:
        is_over: Whether a worker has reported the end of a job that is not served here.
        failure: Why this process must end after repeated errors; empty otherwise.
    """

    def __init__(self, new_job: Callable[[pb.Hello], Job]) -> None:
        self._new_job = new_job
        self._lock = threading.Lock()
        self._jobs: dict[int, Job] = {}
        self._started_at = time.time()
        self._contacted_at = time.monotonic()
        self._idle_seconds = 0.0
        self.is_over, self.failure = False, ""
        self._failed_at: collections.deque[float] = collections.deque(maxlen=_MAX_FAILURES)
        self._incarnations: dict[int, _Incarnation] = {}

    def __iter__(self) -> Iterator[Job]:
        return iter(list(self._jobs.values()))

    @property
    def first(self) -> Job | None:
        """The coordinator shard or, if that is elsewhere, the shard that was created first."""
        job = self._jobs.get(0)
        return next(iter(self), None) if job is None or job.has_stepped_down else job

    def join(self, hello: pb.Hello) -> tuple[Job, Outbox]:
        """Admits a worker to its shard, which is created if necessary."""
        if self.failure:
            raise refused(
                Rejection(Reason.MOVED, f"This aggregator is shutting down: {self.failure}.")
            )
        with self._lock:
            # Without failover an aggregator hosts one shard, which rejects a worker that names
            # another.
            job = self._jobs.get(hello.shard) if hello.standbys > 1 else self.first
            if job is None or job.has_stepped_down:
                job = self._replace(job, hello)
        return job, job.join(hello)

    def _replace(self, previous: Job | None, hello: pb.Hello) -> Job:
        for other in self:
            other.leadership.reject_leftover(hello)
        job = self._new_job(hello)
        if previous is None:
            job.leadership.inherit(ShardHistory(self._started_at))
        else:
            previous.close(0.0)
            job.leadership.inherit(previous.leadership.history)
        self._jobs[hello.shard] = job
        return job

    def failed(self, why: str) -> None:
        """Records that a shard has stepped down after an unexpected error."""
        times = self._failed_at
        times.append(time.monotonic())
        if len(times) == _MAX_FAILURES and times[-1] - times[0] < _MINUTE:
            self.failure = f"{_MAX_FAILURES} errors within a minute; last error: {why}"

    def beat(self, beat: pb.BeatRequest) -> dict[int, float]:
        """Records a heartbeat; returns the heartbeat interval of each shard that accepts it."""
        self._contacted_at = time.monotonic()
        intervals, known = {}, self._incarnations.get(beat.worker, _Incarnation())
        for shard, job in list(self._jobs.items()):
            seconds = job.beat(beat.worker, beat.incarnation, beat.lost[:MAX_WORKERS])
            if seconds is not None:
                intervals[shard] = seconds
                if job.lifecycle.has_served and known.incarnation != beat.incarnation:
                    known = _Incarnation(beat.incarnation, introduction=job.leadership.introduction)
        if known.incarnation == beat.incarnation:
            seconds = _ALIVE_SECONDS * max(
                (job.shard.config.timer_scale for job in self), default=1
            )
            self._incarnations[beat.worker] = known._replace(alive_until=time.monotonic() + seconds)
        return intervals

    def hang_verdict(self, beat: pb.BeatRequest) -> pb.HangVerdict:
        """Passes a worker's activity to the coordinator, if that is hosted here."""
        job = self._jobs.get(0)
        if job is None or job.lifecycle.is_frozen:
            return pb.NO_HANG
        return job.hung_workers.on_heartbeat(beat)

    def should_end(self, hung: HungProcess) -> bool:
        """Returns whether to end a worker on this host that hangs with the GIL held."""
        return any(job.hung_workers.should_end(hung) for job in self._hosted)

    def vouched_beat(self, beat: pb.BeatRequest) -> list[int]:
        """Records a heartbeat from a worker's host; returns the shards that it is connected to."""
        jobs = list(self._jobs.items())
        return [shard for shard, job in jobs if job.vouched_beat(beat.worker, beat.incarnation)]

    def refusal(self, worker: int) -> str:
        """Returns a rejection message if `worker` already has a live process; otherwise ""."""
        known = self._incarnations.get(worker, _Incarnation())
        is_alive = time.monotonic() < known.alive_until
        return f"{slot_taken(worker)} {known.introduction}" if is_alive else ""

    def terms(self, job_seed: int | None = None) -> Iterator[tuple[int, int, bool]]:
        """Yields each hosted shard with workers, its leadership term, and whether it serves."""
        for shard, job in list(self._jobs.items()):
            advertised = job.leadership.advertised_term(job_seed)
            if advertised is not None:
                yield shard, *advertised

    def probed(self, is_over: bool) -> None:
        """Records a probe, by which a worker searches for the job or reports its end."""
        self._idle_seconds = 0.0
        # Workers that wait here for a quorum learn of the job's end when this process ends.
        self.is_over |= is_over and not any(is_served for *_, is_served in self.terms())

    def is_abandoned(self, now: float) -> bool:
        """Returns whether no worker has sent a heartbeat or a probe for 30 days."""
        return now - self._contacted_at > _ABANDONED_SECONDS

    def wait(self, timeout_seconds: float) -> bool:
        """Waits for the end of the job; returns whether the process may end now."""
        busy = [job for job in self._hosted if not job.done.is_set()]
        (busy[0].done.wait if busy else time.sleep)(timeout_seconds)
        hosted = self._hosted
        # A shard that resets counts as gone, too, until its first worker reconnects.
        is_idle = bool(self._jobs) and not hosted
        self._idle_seconds = self._idle_seconds + timeout_seconds if is_idle else 0.0
        is_done = bool(hosted) and all(job.done.is_set() for job in hosted)
        return self.is_over or is_done or self._idle_seconds > _FORGOTTEN_SECONDS

    @property
    def _hosted(self) -> list[Job]:
        return [job for job in self if not job.has_stepped_down]
