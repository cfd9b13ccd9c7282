"""Asks services that stand by whether the job goes on there."""

import concurrent.futures
import functools
import math
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

import grpc

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection import heartbeat, probe_plan
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.connection.heartbeat import beat
from tf_syncdist.transport.connection.link_speeds import behind_thin_links
from tf_syncdist.transport.connection.waiting_time import WaitingTime

# A machine that is lost answers nothing, and a new worker waits for its probes before it joins.
_ANSWER_SECONDS = 1.0
_PAUSE_SECONDS = 0.25
_MOST_AT_ONCE = 32
# Enough to tell a thin link from a quick one, and little beside a step's gradients.
_PADDING = bytes(2**19)
_MEASURE_SECONDS = 10.0
# A core may have been busy for a moment: what seems to be slow is looked at so often again.
_MORE_LOOKS = 2

T = TypeVar("T")


class Scout:
    """Finds a job that has moved without this worker, which was cut off or started again.

    Attributes:
        addresses: "host:port" of every service that stands by.
        job_seed: Identifies the job once it has begun, so that shards of other jobs are ignored.
        has_found_job: Whether any service was serving a shard when this worker started.
    """

    def __init__(self, config: SessionConfig) -> None:
        self.addresses = [standby.address for standby in config.standbys]
        self._answer_seconds = _ANSWER_SECONDS * config.timer_scale
        self.job_seed = 0
        self.has_found_job = False
        self._credentials, self._worker = config.credentials, config.worker
        # Why no new process of this worker may join, by the last look; empty if one may.
        self._refusal = ""
        # Where nothing serves, or nothing is reached.
        self._refusing: set[str] = set()

    def look(
        self, addresses: Sequence[str], is_over: bool = False
    ) -> tuple[dict[int, int], dict[int, int]]:
        """Asks services for the newest term of each shard, and perhaps says that the job is over.

        Returns:
            The terms of shards that go on there, and those of others that would if more of their
            workers came.
        """
        ask = functools.partial(self._ask, is_over=is_over)
        replies = [reply for reply in _at_once(ask, addresses) if reply is not None]
        self._refusal = max((reply.refusal for reply in replies), default="")
        served = _newest_terms(one for reply in replies for one in reply.served)
        expected = _newest_terms(one for reply in replies for one in reply.expected)
        return served, {shard: term for shard, term in expected.items() if shard not in served}

    def look_first(self, seconds: float) -> tuple[dict[int, int], str]:
        """Returns the terms of the shards, once no other process of this worker is heard of.

        Else this one could begin another job, together with a machine that replaces another. If
        one is still heard of after so many seconds, what the services say of it is returned, too.
        """
        waited = WaitingTime(time.monotonic())
        sample = probe_plan.first_sample(len(self.addresses), self._worker)
        while True:
            served, expected = self.look([self.addresses[standby] for standby in sample])
            if served and 0 not in served and len(sample) < len(self.addresses):
                # The job is running, and its coordinator has moved beyond the sample.
                served, expected = self.look(self.addresses)
            if not self._refusal or waited.counted > seconds:
                self.has_found_job = bool(served)
                return expected | served, self._refusal
            time.sleep(_PAUSE_SECONDS)
            waited.seconds(time.monotonic())

    def refusal_at(self, address: str) -> str:
        """Returns what a service says of another process of this worker, if it hears of one."""
        self.look([address])
        return self._refusal

    def is_deserted(self) -> bool:
        """Returns whether at least half of the machines are there without a process that serves."""
        if 2 * len(self._refusing) < len(self.addresses):
            return False
        there = _at_once(_is_machine_there, list(self._refusing))
        return 2 * sum(there) >= len(self.addresses)

    def measure(self, standbys: Sequence[int]) -> list[float]:
        """Returns how long it takes to send some data to each of some standbys.

        That is infinite for those that are not reached.
        """
        addresses = [self.addresses[standby] for standby in standbys]
        seconds = _at_once(self._measure, addresses)
        for _ in range(_MORE_LOOKS):
            slow = [i for i, is_thin in enumerate(behind_thin_links(seconds)) if is_thin]
            again = _at_once(self._measure, [addresses[i] for i in slow])
            for i, found in zip(slow, again, strict=True):
                seconds[i] = min(seconds[i], found)
        return seconds

    def measure_alone(self, address: str) -> float:
        """Returns how long it takes to send some data to a service, the best time of some."""
        return min(self._measure(address) for _ in range(1 + _MORE_LOOKS))

    def _ask(self, address: str, is_over: bool) -> pb.BeatReply | None:
        # It has no incarnation, so it is no sign of life of any process.
        request = pb.BeatRequest(worker=self._worker, is_over=is_over, job_seed=self.job_seed)
        self._refusing.discard(address)
        try:
            with self._credentials.channel(address) as channel:
                return beat(channel, self._credentials, request, self._answer_seconds)
        except grpc.RpcError as e:
            if e.code() is grpc.StatusCode.UNAVAILABLE:
                self._refusing.add(address)
        except (ValueError, OSError):
            pass  # A channel that was closed, or files that cannot be used.
        return None

    def _measure(self, address: str) -> float:
        try:
            with self._credentials.channel(address) as channel:
                self._connect(channel, address)
                began = time.monotonic()
                padded = pb.BeatRequest(padding=_PADDING)
                beat(channel, self._credentials, padded, _MEASURE_SECONDS)
                return time.monotonic() - began
        except (grpc.RpcError, ValueError, OSError):
            return math.inf

    def _connect(self, channel: grpc.Channel, address: str) -> None:
        """Establishes a channel. A service that is only slow gets a second, longer attempt."""
        try:
            beat(channel, self._credentials, pb.BeatRequest(), self._answer_seconds)
        except grpc.RpcError:
            if not _is_machine_there(address):
                raise
            time.sleep(_PAUSE_SECONDS)
            beat(channel, self._credentials, pb.BeatRequest(), _MEASURE_SECONDS)


def _is_machine_there(address: str) -> bool:
    endpoint = heartbeat.endpoint_of(address)
    return endpoint is not None and heartbeat.answers(endpoint, _ANSWER_SECONDS)


def _at_once(ask: Callable[[str], T], addresses: Sequence[str]) -> list[T]:
    try:
        with concurrent.futures.ThreadPoolExecutor(_MOST_AT_ONCE) as pool:
            return list(pool.map(ask, addresses))
    except RuntimeError:
        # Who is done with its program still looks for the job, and a pool takes nothing by then.
        return [ask(address) for address in addresses]


def _newest_terms(shards: Iterable[pb.ServedShard]) -> dict[int, int]:
    """Returns the newest term of each shard, by what services that stand by have said."""
    found: dict[int, int] = {}
    for one in shards:
        found[one.shard] = max(one.term, found.get(one.shard, 0))
    return found
