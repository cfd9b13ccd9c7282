"""What the page says of jobs whose workers take known times."""

import pytest

from tf_syncdist.aggregation.all_reduce import report_of
from tf_syncdist.aggregation.rounds.recorded_rounds import MOST_ROUNDS, MOST_SPANS, SPAN_SECONDS
from tf_syncdist.aggregation.rounds.round_events import Outcome, SliceKey, SliceSpec
from tf_syncdist.option_table import Trait
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.simulation.speed_verdict import verdict_of
from tf_syncdist.status.summary import alternatives, rounds_per_second, summarize

from .played import play, reply_with_updates, view

FAST, SLOW = 0.05, 0.26


def status(times: list[float], rounds: int = 50, b: int = 0, **changes: object) -> dict:
    return status_of(*play(times, rounds, b), **changes)


def status_of(job, now: float, **changes: object) -> dict:
    seen, reply = view(job, now, **changes), reply_with_updates(job)
    reply.traits.extend(trait.name for trait in seen.traits)
    return summarize(seen, reply, alternatives(reply, seen.records), 1e9 + now, verdict_of(reply))


def test_full_sync_with_a_slow_worker_says_what_it_costs() -> None:
    found = status([FAST, FAST, SLOW, FAST])
    assert found["rounds_per_second"] == pytest.approx(1 / SLOW, rel=0.01)
    assert found["verdict"]["text"] == "Worker 2 is slow."
    assert 'worker_shares=[5, 5, 1, 5] or "auto"' in found["verdict"]["detail"]
    assert "backup" not in found["verdict"]["detail"]
    waiting, one, two = found["what_if"]
    assert waiting["rounds_per_second"] == pytest.approx(1 / SLOW, rel=0.01)
    assert one["rounds_per_second"] == pytest.approx(1 / FAST, rel=0.01)
    assert one["gradients_per_second"] == pytest.approx(3 / FAST, rel=0.01)
    assert two["gradients_per_second"] == pytest.approx(2 / FAST, rel=0.01)
    slow = found["workers"][2]
    assert slow["slow"] and slow["delay_milliseconds"] == 210
    assert slow["outcomes"] == "c" * 50 and slow["contributed"] == 50


@pytest.mark.parametrize(
    ("place", "text"), [("catching up", "is catching up."), ("done", "is disconnected.")]
)
def test_a_worker_that_catches_up_or_was_refused_does_not_keep_pace(place: str, text: str) -> None:
    found = status([FAST] * 3, places=["here", place, "here"])
    assert found["verdict"]["text"] == f"Worker 1 {text}"


@pytest.mark.parametrize("part", [0.1, 0.7])
def test_who_reads_slowly_is_told_from_who_computes_slowly(part: float) -> None:
    reported = {(step, 2): {"input_seconds": part * SLOW} for step in range(50)}
    job, now = play([FAST, FAST, SLOW, FAST], 50, reported=reported)
    job.counts[2].step_seconds, job.counts[2].input_seconds = now, part * now
    found = status_of(job, now)
    assert found["verdict"]["text"] == f"Worker 2 {'waits for input' if part > 0.5 else 'is slow'}."
    assert found["verdict"]["slow"] == (2,)
    assert found["workers"][2]["input_share"] == part


def test_a_job_that_waits_for_input_says_so() -> None:
    job, now = play([FAST] * 3, 100)
    for counts in job.counts:
        counts.step_seconds, counts.input_seconds = now, 0.4 * now
    found = status_of(job, now)["verdict"]
    assert found["text"] == "All workers keep pace."
    assert found["detail"] == "Most workers wait for input 40 % of the time."


def test_only_the_last_minute_counts_for_input() -> None:
    job, _ = play([10.0, 10.0], 6)
    job.counts[0].step_seconds, job.counts[0].input_seconds = 60.0, 30.0
    # So is what comes later: one more half minute, and the one in progress.
    for run in range(6, 12):
        for worker in range(2):
            now = run * 10.0 + 10
            job.contribute(worker, SliceKey(run, 0, 0), SliceSpec(1, "float32", 1, 0), now, 10.0)
        for worker in range(2):
            job.finish(worker, run, 1, Outcome.CONTRIBUTED)
    job.counts[0].step_seconds += 40
    found = summarize(view(job, now), report_of(job), [], time=0.0)
    assert found["workers"][0]["input_share"] == 0


def test_with_a_backup_worker_the_slow_one_is_late_and_replays() -> None:
    found = status([FAST, FAST, SLOW, FAST], b=1, traits={Trait.CUTOFF})
    assert found["verdict"]["slow"] == (2,)
    assert "without the cutoff, take 61 % of an update" in found["verdict"]["detail"]
    assert '`worker_shares="auto"` would' in found["verdict"]["detail"]
    slow = found["workers"][2]
    # It computes for one round in six; what it has not done yet is no failure.
    assert slow["outcomes"].startswith("lrrrrl") and set(slow["outcomes"]) == {"l", "r", "."}
    assert slow["contributed"] == 0
    assert slow["late"] + slow["replayed"] + slow["outcomes"].count(".") == 50
    assert 210 <= slow["delay_milliseconds"] < 260
    assert found["last_rounds"]["contributions"] == [3] * 50


def test_equal_workers_keep_pace() -> None:
    found = status([FAST] * 4)
    assert found["verdict"]["level"] == "good" and not found["verdict"]["slow"]
    assert not any(worker["slow"] for worker in found["workers"])


@pytest.mark.parametrize(("stalls", "text"), [(2, "All workers keep"), (6, "Worker 1 is slow in")])
def test_only_recurring_stalls_get_advice(stalls: int, text: str) -> None:
    stall = {"step_seconds": 3.0, "elapsed_seconds": 3.0}
    job, now = play([FAST] * 4, 50, reported={(8 * n + 3, 1): stall for n in range(stalls)})
    found, report = status_of(job, now)["verdict"], verdict_of(reply_with_updates(job))
    assert found["text"].startswith(text)
    assert ("LearnedCutoff()" in found["detail"]) == (stalls > 2)
    assert found["detail"].rstrip(".") == "; ".join(report.lines)


def test_rare_pauses_of_all_workers_are_found():
    pause = {"step_seconds": 11 * FAST, "elapsed_seconds": 11 * FAST}
    job, now = play([FAST] * 4, 300, reported={(15 * n + 9, n % 4): pause for n in range(11)})
    found = status_of(job, now)["verdict"]
    assert found["text"] == "The straggler varies from step to step."
    assert "LearnedCutoff()" in found["detail"]


def test_a_worker_that_only_replays_is_slow():
    job, now = play([FAST, FAST, float("inf")], 50, b=1)
    for step in range(20):
        replay = pb.StepFinished(step=step, all_reduces=1, outcome=pb.REPLAYED, elapsed_seconds=1)
        job.worker_times.add(2, replay)
    assert status_of(job, now)["verdict"]["text"] == "Worker 2 spends time in callbacks."


@pytest.mark.parametrize("place", ["expected", "left"])
def test_an_unused_slot_of_an_elastic_job_is_no_worker(place: str):
    job, now = play([FAST, FAST, float("inf")], 50, b=1)
    found = status_of(job, now, places=["here", "here", place], traits={Trait.ELASTIC})
    assert found["verdict"]["text"] == "All workers keep pace."
    job, now = play([FAST] * 3, 0)
    found = status_of(job, now, places=["here", "here", place], traits={Trait.ELASTIC})["verdict"]
    assert (found["level"], found["text"]) == ("waiting", "No round has completed yet.")


@pytest.mark.parametrize("is_over", [False, True])
def test_the_page_has_the_count_of_examples(is_over: bool):
    job, now = play([FAST] * 2, 50)
    job.examples.counts.append(pb.ExampleCount(fit=1, total=200, absent=50))
    found = status_of(job, now, is_over=is_over)
    assert found["verdict"]["detail"].startswith("Training has left out 25 % of all examples")
    assert found["examples"][0]["absent"] == 50


@pytest.mark.parametrize("times", [[FAST], [FAST, SLOW]])
def test_one_round_proves_nothing(times: list[float]) -> None:
    assert status(times, rounds=1)["verdict"]["level"] == "waiting"


@pytest.mark.parametrize(
    ("rounds", "level", "text"),
    [(50, "waiting", "Measuring step times."), (110, "slow", "Worker 1 is slow.")],
)
def test_unequal_workers_are_never_said_to_keep_pace(rounds: int, level: str, text: str) -> None:
    found = status([0.02, 0.06], rounds)["verdict"]
    assert (found["level"], found["text"]) == (level, text)


@pytest.mark.parametrize("is_over", [False, True])
@pytest.mark.parametrize(
    ("late", "is_routine", "level"), [(10, False, "good"), (50, False, "slow"), (50, True, "good")]
)
def test_a_job_that_leaves_much_out_is_not_green(late, is_routine, level, is_over):
    job, now = play([FAST] * 2, 50)
    job.examples.counts.append(pb.ExampleCount(fit=1, total=100, late=late, is_routine=is_routine))
    found = status_of(job, now, is_over=is_over)["verdict"]
    assert found["level"] == level
    assert found["text"].endswith("Much data was left out.") == (level == "slow")


@pytest.mark.parametrize(("traced", "samples"), [(99, 99), (85, 99), (60, 39)])
def test_a_late_trace_does_not_erase_the_verdict(traced: int, samples: int) -> None:
    job, _ = play([FAST, SLOW], 100, reported={(traced, w): {"is_first": True} for w in (0, 1)})
    reply = reply_with_updates(job)
    assert len(reply.recent_updates) == samples
    assert verdict_of(reply).headline == "Worker 1 is slow."
    job.worker_times.start_period(99)
    assert verdict_of(reply_with_updates(job)) is None


def test_who_is_lost_or_has_not_come_is_said_first() -> None:
    times = [FAST, FAST, FAST]
    gone = status(times, places=["here", "away", "here"])
    assert gone["verdict"]["text"] == "Worker 1 is disconnected."
    waiting = status(times, places=["here", "expected", "here"])
    assert waiting["verdict"]["text"] == "Waiting for workers: 2 of 3 have joined."
    over = status(times, is_over=True)
    assert over["verdict"]["text"] == "Training has finished."


def test_a_lost_worker_has_no_healthy_figures() -> None:
    rows = status([FAST] * 3, places=["here", "away", "here"])["workers"]
    assert [row["on_time"] for row in rows] == [1, None, 1]
    assert rows[1]["delay_milliseconds"] is None and rows[1]["input_share"] is None
    finished = status([FAST] * 3, places=["done"] * 3, is_over=True)["workers"]
    assert [row["on_time"] for row in finished] == [1, 1, 1]


def test_a_job_that_stands_still_says_for_whom_it_waits() -> None:
    job, now = play([FAST] * 3, 50)
    seen = view(job, now + 60, awaited=(1,))
    found = summarize(seen, report_of(job), [], time=0.0)["verdict"]
    assert found["text"] == "No round has ended for 60 s."
    assert found["detail"] == "Worker 1 is blocking the round."
    in_callback = view(job, now + 60)._replace(blocking=(0,))
    found = summarize(in_callback, report_of(job), [], time=0.0)["verdict"]
    assert (found["detail"], found["slow"]) == ("Worker 0 keeps the others waiting.", (0,))


def test_a_service_with_a_part_of_the_gradients_says_where_the_job_is_shown() -> None:
    found = status([FAST, FAST], shard=1, num_shards=3)["verdict"]
    assert "shard 2 of 3" in found["text"] and "first aggregator" in found["detail"]


def test_a_service_that_the_job_has_left_says_where_it_goes_on() -> None:
    found = status([FAST, FAST], has_moved_on=True, moved_to=(1,))["verdict"]
    assert found["detail"] == "See the machine of worker 1, host-1:5000."
    assert "machine" in status([FAST, FAST], has_moved_on=True)["verdict"]["detail"]


def test_a_job_that_stands_still_becomes_slower() -> None:
    times = [i / 10 for i in range(100)]
    assert rounds_per_second(times, now=10.0) == pytest.approx(10)
    assert rounds_per_second(times, now=60.0) < 0.2
    assert rounds_per_second([], now=1.0) == rounds_per_second([1.0], now=1.0) == 0


def test_the_memory_is_bounded_and_the_hour_has_gaps() -> None:
    job, now = play([10.0, 10.0], 2 * MOST_ROUNDS)
    assert [r.step for r in job.records()] == list(range(MOST_ROUNDS, 2 * MOST_ROUNDS))
    assert sum(span.rounds for span in job.spans()) == 2 * MOST_ROUNDS
    seen = view(job, now)
    # Half a minute without a round, and after it one with three.
    del seen.spans[-2]
    found = summarize(seen, report_of(job), [], time=0.0)
    assert found["workers"][0]["hour"][-3:-1] == "9-"
    assert found["last_hour"]["rounds"][-2] == 0
    job, _ = play([SPAN_SECONDS, SPAN_SECONDS], MOST_SPANS + 5)
    assert len(job.spans()) == MOST_SPANS
