"""A job without processes: workers with known times, in the rounds of a service."""

import math
from collections.abc import Mapping, Sequence

from tf_syncdist.aggregation.all_reduce import report_of
from tf_syncdist.aggregation.rounds.recorded_rounds import RecordedRounds
from tf_syncdist.aggregation.rounds.round_events import Outcome, SliceKey, SliceSpec
from tf_syncdist.aggregation.watched_job import JobView, WorkerView
from tf_syncdist.cutoff import BackupWorkers
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_SPEC = SliceSpec(1, "float32", 1, 0)


def play(
    times: Sequence[float],
    rounds: int,
    b: int = 0,
    began: float = 0.0,
    reported: Mapping[tuple[int, int], Mapping[str, float]] | None = None,
) -> tuple[RecordedRounds, float]:
    """Plays a job in which late workers come when the round is over, and replay what they missed.

    Args:
        times: How long each worker computes; infinity for one that never comes.
        rounds: How many rounds.
        b: The number of backup workers.
        began: When the job begins.
        reported: By step and worker, the times of its report that differ from `times`.

    Returns:
        The rounds, and the time at their end.
    """
    workers = len(times)
    job = RecordedRounds(workers, BackupWorkers(b))
    # When each worker is going to have computed what it computes, and for which run.
    busy = {w: (began + t, 0) for w, t in enumerate(times) if math.isfinite(t)}
    now = began
    while job.runs_over < rounds:
        worker = min(busy, key=lambda w: busy[w])
        now, run = busy[worker]
        is_late = run < job.runs_over
        job.contribute(worker, SliceKey(run, 0, 0), _SPEC, now, times[worker])
        state = job._runs[run].slices[SliceKey(run, 0, 0)]
        if not state.closed:
            busy[worker] = (math.inf, run)
            continue
        waiting = [w for w, (at, r) in busy.items() if r == run and at == math.inf]
        for one in [*waiting, worker]:
            outcome = Outcome.LATE if is_late else Outcome.CONTRIBUTED
            job.finish(one, run, 1, outcome)
            seconds = dict.fromkeys(("step_seconds", "elapsed_seconds"), times[one])
            seconds |= (reported or {}).get((run, one), {})
            report = pb.StepFinished(step=run, all_reduces=1, outcome=outcome, **seconds)
            job.worker_times.add(one, report)
            while job.position(one) < job.runs_over:
                job.finish(one, job.position(one), 1, Outcome.REPLAYED)
            busy[one] = (now + times[one], job.position(one))
    return job, now


def reply_with_updates(job: RecordedRounds) -> pb.ReportReply:
    reply = report_of(job)
    job.worker_times.add_samples(reply, without=())
    return reply


def view(job: RecordedRounds, now: float, places: Sequence[str] = (), **changes: object) -> JobView:
    """Returns the view of a job that has been played."""
    workers = tuple(
        WorkerView(f"host-{w}:5000", places[w] if places else "here", job.position(w))
        for w in range(job.num_workers)
    )
    found = JobView(
        now=now,
        progress={"training": None, "checkpoint": {"age_seconds": None, "errors": {}}},
        shard=0,
        num_shards=1,
        strategy="SyncReplicasStrategy",
        cutoff=str(job.cutoff.policy),
        has_rounds=True,
        is_over=False,
        epoch=0,
        workers=workers,
        awaited=(),
        records=job.records(),
        spans=job.spans(),
        received_bytes=0,
    )
    return found._replace(**changes)
