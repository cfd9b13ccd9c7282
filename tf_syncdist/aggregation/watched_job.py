"""Read-only snapshots of a running job, for the status page."""

from typing import Any, NamedTuple

from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.rounds.recorded_rounds import Record, RecordedRounds, RecordedSpan
from tf_syncdist.option_table import Traits


class WorkerView(NamedTuple):
    """Status of one worker.

    Args:
        address: The "host:port" shown to users; empty if the worker has never connected.
        presence: See `Roster.describe`.
        part: Fraction of the gradients that the worker's machine aggregates, if known.
        pieces: In an elastic job, how many pieces of the last global batch the worker computed.
    """

    address: str
    presence: str
    step: int
    part: float | None = None
    pieces: int | None = None


class JobView(NamedTuple):
    """Snapshot of a job. Times are in seconds on the aggregator's clock.

    Args:
        shard: Index of the shard that this aggregator aggregates. Shard 0 sees every round.
        has_rounds: Whether training is synchronous.
        epoch: The most recently started epoch, counted from 0.
        awaited: Workers that have sent nothing for a round that other workers have started.
        records: Statistics of recent rounds.
        spans: Statistics of the last hour.
        received_bytes: Total size of the gradients and models received.
        moved_to: After a failover, the workers on the new service's machine, if known.
        blocking: Workers that run their own code while others wait, also outside rounds.
        traits: The options of the job that limit the advice.
        progress: See `TrainingProgress.describe`.
    """

    now: float
    progress: dict[str, Any]
    shard: int
    num_shards: int
    strategy: str
    cutoff: str
    has_rounds: bool
    is_over: bool
    epoch: int
    workers: tuple[WorkerView, ...]
    awaited: tuple[int, ...]
    records: list[Record]
    spans: list[RecordedSpan]
    received_bytes: int
    has_moved_on: bool = False
    moved_to: tuple[int, ...] = ()
    blocking: tuple[int, ...] = ()
    traits: Traits = frozenset()


def view_of(job: Job) -> JobView:
    """Returns a snapshot of `job` for the status page. The job must use `RecordedRounds`."""
    shard, hello, rounds = job.shard, job.shard.hello, job.shard.rounds
    assert isinstance(rounds, RecordedRounds)
    with shard.lock:
        workers, members = [], shard.members
        for w, presence in enumerate(rounds.roster.describe()):
            one = members.get(w)
            address, standby = (one.address, one.standby) if one else ("", None)
            part = None if standby is None else job.leadership.placement.share_of(standby)
            pieces = (one.pieces if one and presence == "here" else 0) if hello.elastic else None
            workers.append(WorkerView(address, presence, rounds.position(w), part, pieces))
        heir = job.lifecycle.next_standby
        step = rounds.runs_over
        return JobView(
            shard.clock(),
            job.training.describe(),
            hello.shard,
            hello.num_shards,
            hello.strategy,
            shard.policy_name if rounds.pauses else str(rounds.cutoff.policy),
            not (hello.center or hello.serves),
            job.done.is_set() or job.ends.is_over,
            shard.quorum.state.epoch.epoch,
            tuple(workers),
            tuple(rounds.missing(step)) if rounds.arrived(step) else (),
            rounds.records(),
            rounds.spans(),
            sum(one.quota.received for one in members.values()),
            job.has_stepped_down,
            tuple(w for w in sorted(members) if heir is not None and members[w].standby == heir),
            tuple(sorted(job.hung_workers.detector.blocking)),
            shard.traits,
        )
