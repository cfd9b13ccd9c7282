"""The options of a job that the control plane depends on, and the limits of the protocol."""

import dataclasses

from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Every worker's stream holds a thread of the aggregator.
MAX_WORKERS = 1000

# A worker has a connection and some threads for each shard, so a larger job leaves machines out.
MAX_SHARDS = 64

# No job fails over this often.
MAX_TERM = 2**24

# Heartbeats per second that an aggregator receives: the usual rate, and the upper limit.
_USUAL_HEARTBEAT_RATE, _MAX_HEARTBEAT_RATE = 25.0, 200.0


def min_detection_seconds(num_workers: int) -> float:
    """Returns the shortest failure timeout for a job: it must span four heartbeats."""
    return 4 * num_workers / _MAX_HEARTBEAT_RATE


def timer_scale(num_workers: int, detection_seconds: float) -> float:
    """Returns the factor by which a large job stretches its heartbeat and failover timers.

    An aggregator answers the heartbeats of all workers, and needs longer to admit many of them.
    The factor is 1 for up to 7 workers with the default `detection_seconds`.
    """
    base_interval = max(detection_seconds, 1.0) / 10
    max_interval = max(detection_seconds, min_detection_seconds(num_workers)) / 4
    return max(1.0, min(num_workers / _USUAL_HEARTBEAT_RATE, max_interval) / base_interval)


@dataclasses.dataclass(frozen=True)
class ShardConfig:
    """One shard's role in its job.

    Attributes:
        shard: The index of the shard. Shard 0 is the coordinator: it writes the job state.
        num_workers: The number of worker slots.
        num_named_workers: How many of them the cluster names; an elastic job may have more slots.
        num_standbys: How many services can host a shard. Term t belongs to standby t mod this.
        min_workers: How many workers an elastic job needs to start.
        has_ps: Whether `ps` tasks host the shards at first.
        is_elastic: Whether the job may start before all workers have connected.
        has_rounds: Whether workers train in synchronous rounds.
        is_gossip: Whether workers exchange models directly with each other.
        detection_seconds: The longest time for which a worker may miss its heartbeats.
    """

    shard: int = 0
    num_workers: int = 1
    num_named_workers: int = 0
    num_standbys: int = 1
    min_workers: int = 1
    has_ps: bool = False
    is_elastic: bool = False
    has_rounds: bool = True
    is_gossip: bool = False
    detection_seconds: float = 3.0

    @classmethod
    def from_hello(cls, hello: pb.Hello) -> ShardConfig:
        return cls(
            shard=hello.shard,
            num_workers=hello.num_workers,
            num_named_workers=len(hello.cluster_workers),
            num_standbys=max(1, hello.standbys),
            min_workers=hello.min_workers,
            has_ps=hello.has_ps,
            is_elastic=hello.elastic,
            has_rounds=not (hello.center or hello.serves),
            is_gossip=bool(hello.serves),
            detection_seconds=hello.detection_seconds,
        )

    @property
    def is_coordinator(self) -> bool:
        return self.shard == 0

    @property
    def can_fail_over(self) -> bool:
        return self.num_standbys > 1

    @property
    def records_former_groups(self) -> bool:
        """See `quorum.py`. With `ps` tasks, a restarted worker takes no coordinator with it."""
        return self.can_fail_over and not self.has_ps

    @property
    def timer_scale(self) -> float:
        return timer_scale(self.num_workers, self.detection_seconds)

    @property
    def known_workers(self) -> set[int]:
        """The indices of all workers in the cluster spec, whether or not they are members.

        Any of them may hold job metadata.
        """
        named = self.num_named_workers if self.is_elastic else 0
        return set(range(named or self.num_workers))
