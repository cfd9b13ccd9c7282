"""Summarizes a job for the status page: throughput, stragglers and their cost. No I/O."""

import math
import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple

from tf_syncdist.aggregation.rounds.recorded_rounds import (
    MOST_SPANS,
    SPAN_SECONDS,
    Record,
    RecordedSpan,
)
from tf_syncdist.aggregation.rounds.round_events import Outcome
from tf_syncdist.aggregation.watched_job import JobView, WorkerView
from tf_syncdist.cutoff import BackupWorkers
from tf_syncdist.observability import examples
from tf_syncdist.observability.reports import notable_input_share
from tf_syncdist.option_table import Trait
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.simulation.jobs import simulate
from tf_syncdist.simulation.speed_verdict import SpeedVerdict, names, updates_of

_BACKUP_WORKERS = (0, 1, 2)
# Bounds a simulation: each contribution takes about 30 us and can delay the aggregator's threads.
_MOST_CONTRIBUTIONS = 2000


class Alternative(NamedTuple):
    """The simulated throughput with backup workers. A gradient has the measured batch size."""

    backup_workers: int
    rounds_per_second: float
    gradients_per_second: float


def alternatives(reply: pb.ReportReply, records: Sequence[Record]) -> list[Alternative]:
    """Simulates recent updates with 0, 1, 2 and the job's current number of backup workers."""
    workers = len(reply.sampled_workers)
    updates = updates_of(reply, _MOST_CONTRIBUTIONS // workers) if workers > 1 else None
    if updates is None or not records:
        return []
    contributors = int(statistics.median(record.contributors for record in records))
    counts = sorted({*_BACKUP_WORKERS, max(0, workers - contributors)})
    found = []
    for count in (count for count in counts if count < workers):
        job = simulate(updates.seconds(), BackupWorkers(count), late_workers_stay_busy=True)
        found.append(Alternative(count, 1 / float(job.round_seconds.mean()), job.throughput))
    return found


class Headline(NamedTuple):
    """The diagnosis at the top of the status page. Level "waiting" means that there is none yet."""

    level: str
    text: str
    detail: str = ""
    slow: tuple[int, ...] = ()


def _of_training(
    speed: SpeedVerdict | None, gone: Sequence[int], behind: Sequence[int], input_share: float
) -> Headline:
    """Returns the headline for a running job. Most workers wait for input for `input_share`."""
    found = speed or SpeedVerdict()
    findings = [f"{names(gone, 'is', 'are')} disconnected."] if gone else []
    findings += [f"{names(behind, 'is', 'are')} catching up."] if behind else []
    findings += [found.headline] if found.headline else []
    details = [f"{'; '.join(found.lines)}."] if found.lines else []
    if input_share:
        details.append(f"Most workers wait for input {100 * input_share:.0f} % of the time.")
    if findings:
        return Headline("slow", " ".join(findings), " ".join(details), found.slow)
    if speed is None:
        return Headline("waiting", "Measuring step times.", " ".join(details))
    return Headline("good", "All workers keep pace.", " ".join(details))


# Throughput is measured over this time window, extended to at least this number of rounds.
_PACE_SECONDS = 10.0
_PACE_ROUNDS = 10

# A job is stalled if no round has completed for this time and this multiple of the median round.
_IDLE_SECONDS = 10.0
_IDLE_ROUNDS = 10

# One-letter codes for a worker's outcome in a round.
_LETTERS = {Outcome.CONTRIBUTED: "c", Outcome.LATE: "l", Outcome.REPLAYED: "r", Outcome.MISSED: "m"}
_ABSENT, _PENDING = "-", "."
_COUNTS = ("contributed", "late", "replayed", "missed", "nonfinite", "mixed")
_TIMES = ("step_seconds", "input_seconds")

_CATCHING_UP = "catching up"
_THERE = ("here", _CATCHING_UP)
# Before the job is over, a worker is "done" if it has failed or been refused.
_GONE = ("silent", "away", "done", "left")


def summarize(
    view: JobView,
    reply: pb.ReportReply,
    alternatives: Sequence[Alternative],
    time: float,
    speed_verdict: SpeedVerdict | None = None,
) -> dict[str, Any]:
    """Returns the contents of /status.json without the events. `time` is the Unix time."""
    records = view.records
    since_epoch = time - view.now
    rows = [
        _worker(number, worker, reply.workers[number], view)
        for number, worker in enumerate(view.workers)
    ]
    speed = rounds_per_second([r.closed_at for r in records], view.now)
    verdict = _verdict(view, reply, rows, speed_verdict)
    counts = [examples.ExampleCount.of(count) for count in reply.examples]
    if left_out := examples.describe(counts):
        verdict = verdict._replace(detail=f"Training has {left_out}. {verdict.detail}".rstrip())
    is_much = any(c.fraction > examples.WARNED_FRACTION and examples.describe([c]) for c in counts)
    if is_much and verdict.level == "good":
        verdict = verdict._replace(level="slow", text=f"{verdict.text} Much data was left out.")
    if errors := view.progress["checkpoint"]["errors"]:
        text = f"{names(sorted(errors), 'fails', 'fail')} to write checkpoints."
        detail = f"{errors[min(errors)]}. {verdict.text} {verdict.detail}".rstrip()
        verdict = verdict._replace(level="slow", text=text, detail=detail)
    spans = _without_gaps(view.spans)
    for worker, row in enumerate(rows):
        # One digit per half minute: the worker's on-time rate, scaled to 0-9.
        row["hour"] = "".join(
            str(9 * span.in_time[worker] // span.done[worker])
            if span and span.done[worker]
            else _ABSENT
            for span in spans
        )
        row["slow"] = worker in verdict.slow
    last_span = view.spans[-1].number if view.spans else 0
    cutoff = reply.cutoff
    return {
        "time": time,
        "strategy": view.strategy,
        "shard": view.shard,
        "num_shards": view.num_shards,
        "has_rounds": view.has_rounds,
        "epoch": (view.progress["training"] or {}).get("epoch", view.epoch),
        **view.progress,
        "rounds": reply.rounds,
        "rounds_per_second": speed,
        "verdict": verdict._asdict(),
        "cutoff": {
            "policy": view.cutoff,
            "reason": cutoff.reason or (records[-1].reason if records else ""),
            "failure": cutoff.failure,
        },
        "last_rounds": {
            "round": [r.step for r in records],
            "time": [round(r.closed_at + since_epoch, 3) for r in records],
            "contributions": [r.contributors for r in records],
            "milliseconds": [
                None if r.times is None else _milliseconds(r.times.closed_seconds) for r in records
            ],
        },
        "last_hour": {
            "seconds": SPAN_SECONDS,
            "ends": (last_span + 1) * SPAN_SECONDS + since_epoch,
            "rounds": [span.rounds if span else 0 for span in spans],
        },
        "workers": rows,
        "examples": [count._asdict() for count in counts],
        "what_if": [a._asdict() for a in alternatives],
        "refused": dict(reply.refused),
    }


def rounds_per_second(closed_at: Sequence[float], now: float) -> float:
    """Returns the recent rate of completed rounds, which decays while the job is stalled.

    Example:

    >>> rounds_per_second([0.0, 0.5, 1.0], now=1.2), rounds_per_second([0.0, 0.5, 1.0], now=4.0)
    (2.0, 0.5)
    """
    recent = [t for t in closed_at if t >= now - _PACE_SECONDS]
    if len(recent) < _PACE_ROUNDS:
        recent = list(closed_at[-_PACE_ROUNDS:])
    if len(recent) < 2 or recent[-1] <= recent[0]:
        return 0.0
    typical = (recent[-1] - recent[0]) / (len(recent) - 1)
    end = recent[-1] if now - recent[-1] < 2 * typical else now
    return (len(recent) - 1) / (end - recent[0])


def _worker(
    number: int, worker: WorkerView, counts: pb.WorkerReport, view: JobView
) -> dict[str, Any]:
    records = view.records
    outcomes = "".join(_letter(number, worker, r) for r in records)
    # The rates of a lost worker's last rounds would describe it as healthy.
    is_lost = worker.presence in _GONE and not view.is_over
    known = [r.delays[number] for r in records if not (is_lost or math.isnan(r.delays[number]))]
    due = "" if is_lost else outcomes.lstrip(_ABSENT).replace(_PENDING, "")
    waited, steps = _recent_input(counts, view)
    return {
        "worker": number,
        "address": worker.address,
        "place": worker.presence,
        **{name: getattr(counts, name) for name in _COUNTS},
        **{name: round(getattr(counts, name), 3) for name in _TIMES},
        "input_share": round(waited / steps, 3) if steps > 0 and not is_lost else None,
        "part": worker.part,
        "pieces": worker.pieces,
        "delay_milliseconds": _milliseconds(statistics.median(known)) if known else None,
        "on_time": due.count(_LETTERS[Outcome.CONTRIBUTED]) / len(due) if due else None,
        "outcomes": outcomes,
        "delays_milliseconds": [
            None if math.isnan(r.delays[number]) else _milliseconds(r.delays[number])
            for r in records
        ],
    }


def _recent_input(counts: pb.WorkerReport, view: JobView) -> tuple[float, float]:
    """Returns a worker's wait for input and its step time, in about the last minute."""
    steps, waited = view.spans[-2:][0].before[counts.worker] if view.spans else (0.0, 0.0)
    return counts.input_seconds - waited, counts.step_seconds - steps


def _letter(number: int, worker: WorkerView, record: Record) -> str:
    outcome = record.outcomes[number]
    if outcome:
        return _LETTERS[Outcome(outcome)]
    # A connected worker that lags behind will still process this round.
    return _PENDING if worker.presence in _THERE and worker.step <= record.step else _ABSENT


def _verdict(
    view: JobView, reply: pb.ReportReply, rows: Sequence[dict[str, Any]], speed: SpeedVerdict | None
) -> Headline:
    here = [row for row in rows if row["place"] in _THERE]
    if view.is_over:
        return Headline("good", "Training has finished.")
    if view.has_moved_on:
        at = view.moved_to[:1]
        where = f"the machine of worker {at[0]}, {rows[at[0]]['address']}" if at else "its machine"
        return Headline("waiting", "The job failed over to another aggregator.", f"See {where}.")
    if Trait.ELASTIC in view.traits:
        # A slot that no worker has ever used is not missed.
        rows = [row for row in rows if row["place"] in _THERE or any(map(row.get, _COUNTS))]
    expected = [row["worker"] for row in rows if row["place"] == "expected"]
    if expected:
        there = len(rows) - len(expected)
        return Headline("waiting", f"Waiting for workers: {there} of {len(rows)} have joined.")
    if view.shard:
        return Headline(
            "waiting",
            f"This aggregator sums shard {view.shard + 1} of {view.num_shards} of the gradients.",
            "For the whole job, see the status page of the first aggregator (worker 0 or ps 0).",
        )
    gone = [row["worker"] for row in rows if row["place"] in _GONE]
    if not view.has_rounds:
        return Headline(
            "slow" if gone else "good",
            f"{len(here)} of {len(rows)} workers are connected.",
            "Training is asynchronous, so a slow worker does not delay the others.",
        )
    behind = [row["worker"] for row in here if row["place"] == _CATCHING_UP]
    training = [row for row in here if row["worker"] not in behind]
    times = [r.times for r in view.records if r.times is not None]
    blocked = ""
    if view.blocking:
        blocked = f"{names(view.blocking, 'keeps', 'keep')} the others waiting."
    if not times or not here:
        return Headline("slow" if gone else "waiting", "No round has completed yet.", blocked)
    idle = view.now - view.records[-1].closed_at
    if idle > max(_IDLE_SECONDS, _IDLE_ROUNDS * statistics.median(t.closed_seconds for t in times)):
        detail = blocked or "The workers are busy outside training, for example with an evaluation."
        if view.awaited:
            detail = f"{names(view.awaited, 'is', 'are')} blocking the round."
        slow = view.awaited or view.blocking
        return Headline("slow", f"No round has ended for {idle:.0f} s.", detail, slow)
    waits = (_recent_input(reply.workers[row["worker"]], view) for row in training)
    input_share = statistics.median_low([notable_input_share(*times) for times in waits] or [0.0])
    return _of_training(speed, gone, behind, input_share)


def _without_gaps(spans: Sequence[RecordedSpan]) -> list[RecordedSpan | None]:
    found = {span.number: span for span in spans}
    numbers = range(spans[0].number, spans[-1].number + 1) if spans else ()
    return [found.get(number) for number in numbers[-MOST_SPANS:]]


def _milliseconds(seconds: float) -> float:
    # Rounding keeps the frequently polled JSON small.
    found = seconds * 1000
    return round(found) if found >= 10 else round(found, 1)
