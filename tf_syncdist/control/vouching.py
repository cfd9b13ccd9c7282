"""Decides when an aggregator sends heartbeats on behalf of a busy worker on its host.

A worker's heartbeat threads need the GIL, which a single call into C code can hold for minutes.
The process still uses CPU time then, if only because its other threads keep asking for the GIL. A
process that is suspended, frozen or dead uses none, so nothing delays its detection.

The aggregator must run as the worker's user and in its PID namespace. Without such an aggregator,
or if it is replaced during the call, the worker counts as suspended.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

from tf_syncdist.control.shard_config import MAX_SHARDS, MAX_WORKERS
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# A process is first sampled after this many intervals without a heartbeat, and then at this
# fraction of an interval. So vouching starts after 1.5 intervals; a timeout has at least four.
_LATE_INTERVALS, _SAMPLE_FRACTION = 1.25, 0.25

# A worker hangs if it is busy for this multiple of the time for which the aggregator vouches. That
# leaves time for its restart before the waits of workers that need its vote time out.
_HUNG_FACTOR = 1.5

# Bounds on what a request can make an aggregator do.
_MIN_INTERVAL_SECONDS = 0.05
_MAX_ADDRESSES = 2 * MAX_SHARDS


class VouchedBeat(NamedTuple):
    """A heartbeat to send to the aggregator at `address`."""

    address: str
    worker: int
    incarnation: int


class HungProcess(NamedTuple):
    """A worker that keeps running, but has long been unable to send a heartbeat."""

    worker: int
    incarnation: int
    pid: int
    will_restart: bool


@dataclasses.dataclass
class _LocalWorker:
    incarnation: int
    pid: int
    addresses: list[str]
    interval: float
    expires_at: float
    sample_at: float
    will_restart: bool
    # Counts down only while the process runs, so a suspended worker is never hung.
    seconds_until_hung: float
    cpu_seconds: float = math.inf


class Vouching:
    """The workers of one host, from their latest heartbeats.

    Args:
        cpu_seconds_of: Returns the CPU time of a process, or `None` if it does not exist.
    """

    def __init__(self, cpu_seconds_of: Callable[[int], float | None]) -> None:
        self._cpu_seconds_of = cpu_seconds_of
        self._workers: dict[int, _LocalWorker] = {}

    @property
    def due_at(self) -> float:
        """When `on_tick` must be called next."""
        return min((one.sample_at for one in self._workers.values()), default=math.inf)

    def on_heartbeat(self, beat: pb.BeatRequest, next_seconds: float, now: float) -> None:
        """Records a worker's own heartbeat, whose reply asks for the next in `next_seconds`."""
        request = beat.vouch
        if beat.worker < MAX_WORKERS and request.interval_seconds > 0 and request.max_seconds > 0:
            interval = max(_MIN_INTERVAL_SECONDS, min(next_seconds, request.interval_seconds))
            self._workers[beat.worker] = _LocalWorker(
                beat.incarnation,
                request.pid,
                request.addresses[:_MAX_ADDRESSES],
                interval,
                expires_at=now + request.max_seconds,
                sample_at=now + _LATE_INTERVALS * interval,
                will_restart=beat.activity.will_restart,
                seconds_until_hung=_HUNG_FACTOR * request.max_seconds,
            )

    def on_reply(self, beat: VouchedBeat, known_shards: Iterable[int]) -> None:
        """Stops vouching to an aggregator without a stream of the worker, as after its session."""
        local = self._workers.get(beat.worker)
        if local is not None and local.incarnation == beat.incarnation and not list(known_shards):
            local.addresses = [address for address in local.addresses if address != beat.address]

    def hung_processes(self) -> list[HungProcess]:
        return [
            HungProcess(worker, local.incarnation, local.pid, local.will_restart)
            for worker, local in self._workers.items()
            if local.seconds_until_hung <= 0
        ]

    def forget(self, worker: int) -> None:
        self._workers.pop(worker, None)

    def on_tick(self, now: float) -> list[VouchedBeat]:
        """Returns the heartbeats of late workers that have run since their previous sample."""
        beats = []
        for worker, local in list(self._workers.items()):
            if now < local.sample_at:
                continue
            cpu_seconds = self._cpu_seconds_of(local.pid)
            if cpu_seconds is None or not local.addresses:
                del self._workers[worker]
            elif cpu_seconds > local.cpu_seconds:
                local.seconds_until_hung -= local.interval
                if now <= local.expires_at:
                    beats += [VouchedBeat(to, worker, local.incarnation) for to in local.addresses]
                # The next proof needs two new samples: the worker may be suspended in between.
                local.cpu_seconds = math.inf
                local.sample_at = now + (1 - _SAMPLE_FRACTION) * local.interval
            else:
                local.cpu_seconds = cpu_seconds
                local.sample_at = now + _SAMPLE_FRACTION * local.interval
        return beats
