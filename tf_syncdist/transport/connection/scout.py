"""Leader discovery: probes the standby services to find which one serves each shard."""

import concurrent.futures
import functools
import itertools
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence

import grpc

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection import heartbeat, probe_plan
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.connection.heartbeat import beat
from tf_syncdist.transport.connection.link_speeds import behind_thin_links
from tf_syncdist.transport.connection.quorum_loss import StandbyStatus
from tf_syncdist.transport.connection.waiting_time import WaitingTime

# Probe timeout. It is short because a lost machine never replies, and a new worker waits for its
# probes before it joins.
_ANSWER_SECONDS = 1.0
_PAUSE_SECONDS = 0.25
_MOST_AT_ONCE = 32
# Payload of a bandwidth probe: enough to detect a slow link, but small next to a step's gradients.
_PADDING = bytes(2**19)
_MEASURE_SECONDS = 10.0
# Number of times that a slow measurement is repeated, in case a CPU was briefly busy.
_MORE_LOOKS = 2
# To measure a link's speed, probes grow until one takes long enough to outweigh its fixed costs.
_SPEED_PROBE_BYTES, _SPEED_PROBE_SECONDS = (2**17, 2**19, 2**21, 2**22), 0.01
# BBR's pacing, or a window that is still small, can delay any probe by this many round trips.
_RAMP_ROUND_TRIPS = 2


class Scout:
    """Locates shards that failed over while this worker was disconnected or restarting.

    Attributes:
        addresses: "host:port" of every standby service.
        job_seed: Identifies the job once it has begun, so that shards of other jobs are ignored.
        has_found_job: Whether any service was serving a shard when this worker started.
    """

    def __init__(self, config: SessionConfig) -> None:
        self.addresses = [standby.address for standby in config.standbys]
        self._standbys = config.standbys
        self._answer_seconds = _ANSWER_SECONDS * config.timer_scale
        self.job_seed = 0
        self.has_found_job = False
        self._credentials, self._worker = config.credentials, config.worker
        # From the last probe: why a new process of this worker may not join; empty if it may.
        self._refusal = ""
        # Addresses whose last probe failed with UNAVAILABLE.
        self._refusing: set[str] = set()

    def look(
        self, addresses: Sequence[str], is_over: bool = False
    ) -> tuple[dict[int, int], dict[int, int]]:
        """Probes services for each shard's newest term; `is_over` also reports the job's end.

        Returns:
            Two maps from shard to term: the shards that are being served, and those that are still
            waiting for more workers.
        """
        ask = functools.partial(self._ask, is_over=is_over)
        replies = [reply for reply in _at_once(ask, addresses) if reply is not None]
        self._refusal = max((reply.refusal for reply in replies), default="")
        served = _newest_terms(one for reply in replies for one in reply.served)
        expected = _newest_terms(one for reply in replies for one in reply.expected)
        return served, {shard: term for shard, term in expected.items() if shard not in served}

    def look_first(self, seconds: float) -> tuple[dict[int, int], str]:
        """Discovers the shards at startup, waiting for this worker's previous process to expire.

        Without the wait, this process could start a second job together with a replacement machine.

        Returns:
            The term of each shard, and a rejection message if the previous process is still alive
            after `seconds` (otherwise an empty string).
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
        """Returns the aggregator's rejection message if another process of this worker is alive."""
        self.look([address])
        return self._refusal

    def is_deserted(self, members: Collection[int]) -> bool:
        """Returns whether the job seems over: half of its standbys or more refuse connections.

        The same must hold for the standbys on the hosts of `members`, because a job outlives its
        `ps` tasks and the workers that it has evicted.
        """
        if 2 * len(self._refusing) < len(self.addresses):
            return False
        refusing = list(self._refusing)
        exited = set(itertools.compress(refusing, _at_once(_is_machine_there, refusing)))
        of_members = [s.address for s in self._standbys if any(w in members for w in s.workers)]
        groups = self.addresses, of_members
        return all(2 * len(exited.intersection(group)) >= len(group) for group in groups)

    def statuses(self, addresses: Sequence[str]) -> list[StandbyStatus]:
        """Probes whether each of these standbys coordinates the job."""
        return _at_once(self._status, addresses)

    def measure(self, standbys: Sequence[int]) -> list[float]:
        """Returns the seconds needed to send a bandwidth probe to each of `standbys`.

        The time is infinite for an unreachable standby.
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
        """Returns the shortest time of several bandwidth probes to one service, in seconds."""
        return min(self._measure(address) for _ in range(1 + _MORE_LOOKS))

    def seconds_per_byte(self, address: str) -> float | None:
        """Returns the inverse speed of probes to a service; `None` if that is unreachable."""
        try:
            with self._credentials.channel(address) as channel:
                self._connect(channel, address)
                round_trip, fastest = self._time(channel, b""), math.inf
                for nbytes in _SPEED_PROBE_BYTES:
                    seconds = math.inf
                    for _ in range(1 + _MORE_LOOKS):
                        seconds = min(seconds, self._time(channel, bytes(nbytes)))
                        if seconds - round_trip < _SPEED_PROBE_SECONDS:
                            break
                    # A busy CPU may have delayed the first empty probe.
                    round_trip = min(round_trip, self._time(channel, b""))
                    transfer = max(0.0, seconds - round_trip)
                    if transfer >= _SPEED_PROBE_SECONDS:
                        # The largest probe is not the fastest if it exceeds the window.
                        fastest = min(fastest, transfer / nbytes)
                        if transfer > _RAMP_ROUND_TRIPS * round_trip:
                            break
                return min(fastest, transfer / nbytes)
        except grpc.RpcError, ValueError, OSError:
            return None

    def _ask(self, address: str, is_over: bool) -> pb.BeatReply | None:
        # The request has no incarnation, so the aggregator does not count it as a heartbeat.
        request = pb.BeatRequest(worker=self._worker, is_over=is_over, job_seed=self.job_seed)
        self._refusing.discard(address)
        try:
            with self._credentials.channel(address) as channel:
                return beat(channel, self._credentials, request, self._answer_seconds)
        except grpc.RpcError as e:
            if e.code() is grpc.StatusCode.UNAVAILABLE:
                self._refusing.add(address)
        except ValueError, OSError:
            pass  # The channel was closed, or the credential files are unusable.
        return None

    def _status(self, address: str) -> StandbyStatus:
        reply = self._ask(address, is_over=False)
        if reply is None:
            has_exited = address in self._refusing and _is_machine_there(address)
            return StandbyStatus.NOT_COORDINATING if has_exited else StandbyStatus.UNKNOWN
        if any(served.shard == 0 for served in reply.served):
            return StandbyStatus.COORDINATING
        return StandbyStatus.NOT_COORDINATING

    def _measure(self, address: str) -> float:
        try:
            with self._credentials.channel(address) as channel:
                self._connect(channel, address)
                return self._time(channel, _PADDING)
        except grpc.RpcError, ValueError, OSError:
            return math.inf

    def _time(self, channel: grpc.Channel, padding: bytes) -> float:
        began = time.monotonic()
        beat(channel, self._credentials, pb.BeatRequest(padding=padding), _MEASURE_SECONDS)
        return time.monotonic() - began

    def _connect(self, channel: grpc.Channel, address: str) -> None:
        """Establishes a channel. An aggregator that is only slow gets a second, longer attempt."""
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


def _at_once[T](ask: Callable[[str], T], addresses: Sequence[str]) -> list[T]:
    try:
        with concurrent.futures.ThreadPoolExecutor(_MOST_AT_ONCE) as pool:
            return list(pool.map(ask, addresses))
    except RuntimeError:
        # A worker still probes during interpreter shutdown, when thread pools reject new work.
        return [ask(address) for address in addresses]


def _newest_terms(shards: Iterable[pb.ServedShard]) -> dict[int, int]:
    """Returns the highest term of each shard in the standbys' probe replies."""
    found: dict[int, int] = {}
    for one in shards:
        found[one.shard] = max(one.term, found.get(one.shard, 0))
    return found
