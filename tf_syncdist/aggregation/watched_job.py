"""What a job looks like while it runs."""

from typing import NamedTuple

from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.rounds.recorded_rounds import Record, RecordedRounds, RecordedSpan


class WorkerView(NamedTuple):
    """Where a worker is.

    Args:
        address: "host:port" by which people know it; empty if it has not come.
        presence: See `Roster.describe`.
        part: Which part of the gradients its machine adds up, if that is known.
        pieces: How many pieces of the last batch it has computed, if workers share them out.
    """

    address: str
    presence: str
    run: int
    part: float | None = None
    pieces: int | None = None


class JobView(NamedTuple):
    """A job at one moment. Times are those of the service's clock, in seconds.

    Args:
        shard: Which part of the gradients this service adds. The first one knows of all rounds.
        has_rounds: Whether workers train in rounds, or each at its own pace.
        epoch: The last epoch that was begun, from 0.
        awaited: Workers that have sent nothing for a round that others have begun.
        records: The last rounds.
        spans: The last hour.
        received_bytes: Size of all gradients and models that have come.
        moved_to: The workers on the machine of the service that goes on with the job, if known.
    """

    now: float
    shard: int
    num_shards: int
    strategy: str
    cutoff: str
    replicas_to_aggregate: int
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


def view_of(job: Job) -> JobView:
    """Returns a job as it is. Its rounds are to be `RecordedRounds`."""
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
        run = rounds.runs_over
        return JobView(
            shard.clock(),
            hello.shard,
            hello.num_shards,
            hello.strategy,
            str(rounds.cutoff.policy),
            rounds.replicas_to_aggregate,
            not (hello.center or hello.serves),
            job.done.is_set() or job.ends.is_over,
            shard.quorum.state.epoch.epoch,
            tuple(workers),
            tuple(rounds.missing(run)) if rounds.arrived(run) else (),
            rounds.records(),
            rounds.spans(),
            sum(one.quota.received for one in members.values()),
            job.has_stepped_down,
            tuple(w for w in sorted(members) if heir is not None and members[w].standby == heir),
        )
