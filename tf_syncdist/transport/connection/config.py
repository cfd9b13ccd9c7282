"""The configuration of a worker's session."""

import contextlib
from typing import NamedTuple

from tf_syncdist.cluster.roles import Standby
from tf_syncdist.control.shard_config import min_detection_seconds, timer_scale
from tf_syncdist.cutoff.policies.registry import deserialize, waits_for_all
from tf_syncdist.observability.timeline import Timeline
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials
from tf_syncdist.transport.wire.shared_segment import host_id


class SessionConfig(NamedTuple):
    """A worker's connection settings, and the job options for its handshake (`Hello`).

    Args:
        addresses: Address of every shard; the first is the coordinator.
        timeout_seconds: How long to wait for other workers.
        transport: "auto", "grpc" or "shared_memory"; see `SyncReplicasStrategy`.
        workers: The workers' addresses in the cluster spec, if the launcher can report failures.
        served_by: For errors, the task that serves at each of `addresses`, such as "worker 0".
        limit_gbps: Bandwidth limit per direction in Gbit/s; 0 for none.
        cluster: The addresses of the workers that the cluster names, and of its `ps` tasks.
        standbys: The services to which a shard can fail over, starting with those at `addresses`.
        restart_seconds: Extends the wait for an aggregator that restarts with worker 0's script.
    """

    addresses: tuple[str, ...]
    worker: int
    num_workers: int
    cutoff: str
    history_rounds: int = 4
    history_bytes: int = 512 * 2**20
    connect_timeout_seconds: float = 30.0
    timeout_seconds: float = 600.0
    transport: str = "auto"
    deterministic: bool = False
    address: str = ""
    workers: tuple[str, ...] = ()
    served_by: tuple[str, ...] = ()
    min_workers: int = 1
    detection_seconds: float = 3.0
    credentials: Credentials = NO_CREDENTIALS
    propagation: str = ""
    credit_bytes: int = 0
    steps_ahead: int = 0
    limit_gbps: float = 0.0
    timeline: Timeline | None = None
    center: str = ""
    serves: str = ""
    strategy: str = ""
    traits: tuple[str, ...] = ()
    elastic: bool = False
    cluster: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
    standbys: tuple[Standby, ...] = ()
    restart_seconds: float = 0.0
    repeats_rounds: bool = False
    waits_for_absent: bool = False
    skips_lost_examples: bool = False

    @property
    def can_move(self) -> bool:
        """Whether a shard can fail over to a standby service."""
        return len(self.standbys) > 1

    @property
    def own_standby(self) -> str:
        """The address of the first standby on this worker's host; empty if there is none."""
        return next((one.address for one in self.standbys if self.worker in one.workers), "")

    @property
    def has_ps(self) -> bool:
        """Whether failover is possible and `ps` tasks host the shards initially."""
        return self.can_move and self.standbys[0].is_ps

    @property
    def on_hosts(self) -> bool:
        """Whether each worker machine aggregates an equal part of every gradient bucket."""
        if not self.can_move or not self.has_ps:
            return self.can_move
        # This makes slices larger, which speeds up host-local sums.
        machines = [standby.workers for standby in self.standbys if standby.is_ps]
        is_each = len(machines) == len(self.standbys) == len({*machines} - {()})
        return is_each and max(map(len, machines)) > 1

    @property
    def waits_for_all(self) -> bool:
        """Whether the straggler policy makes rounds wait for all workers; `False` if invalid.

        The service, not this property, rejects invalid policies.
        """
        with contextlib.suppress(ValueError):
            return waits_for_all(deserialize(self.cutoff))
        return False

    @property
    def has_rounds(self) -> bool:
        """Whether workers train in rounds, and not each at its own pace."""
        return not (self.center or self.serves)

    @property
    def former_seconds(self) -> float:
        """How long services may take to notice that this worker's former process is gone."""
        return 2 * self.failure_timeout_seconds + 1.0

    @property
    def failure_timeout_seconds(self) -> float:
        """`detection_seconds`, or more if the job is too large for heartbeats that frequent."""
        return max(self.detection_seconds, min_detection_seconds(self.num_workers))

    @property
    def timer_scale(self) -> float:
        return timer_scale(self.num_workers, self.detection_seconds)

    def hello(self, shard: int, incarnation: int) -> pb.Hello:
        # Copy the attributes that `Hello` has under the same name.
        names = pb.Hello.DESCRIPTOR.fields_by_name
        said = {name: getattr(self, name) for name in names if hasattr(self, name)}
        said["standbys"] = len(self.standbys)
        return pb.Hello(
            protocol=messages.PROTOCOL,
            incarnation=incarnation,
            shard=shard,
            num_shards=len(self.addresses),
            host="" if self.transport in ("tcp", "grpc") else host_id(),
            cluster_workers=self.cluster[0],
            cluster_ps=self.cluster[1],
            standby=next(
                (i for i, s in enumerate(self.standbys) if self.worker in s.workers), None
            ),
            **said,
        )
