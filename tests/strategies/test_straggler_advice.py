"""The report names the cause of waiting, and its advice gives the gain that it predicts."""

import re

import numpy as np
import pytest

from tf_syncdist.observability.diagnosis import MeasuredUpdates
from tf_syncdist.observability.reports import Report, WorkerReport
from tf_syncdist.option_table import Trait
from tf_syncdist.simulation.speed_verdict import SpeedVerdict, judge

from ..multi_worker.harness import run_job

EVEN = np.ones((40, 4))
ONE_SLOW = EVEN * [1, 1, 3, 1]


@pytest.mark.parametrize(
    ("compute", "other", "job", "advice"),
    [
        (ONE_SLOW, 0 * EVEN, (), 'worker_shares=[3, 3, 1, 3] or "auto" would make steps about 2.5'),
        (ONE_SLOW, 0 * EVEN, (Trait.DETERMINISTIC,), "worker_shares=[3, 3, 1, 3] would"),
        (ONE_SLOW, 0 * EVEN, (Trait.LISTED_SHARES,), "worker_shares=[1, 1, 1, 1]"),
        (ONE_SLOW, 0 * EVEN, (Trait.OWN_LOOP,), "`elastic=True` would"),
        (ONE_SLOW, 0 * EVEN, (Trait.OWN_LOOP, Trait.SEVERAL_DEVICES), "no option"),
        (ONE_SLOW, 0 * EVEN, (Trait.CUTOFF,), '`worker_shares="auto"` would give slow machines'),
    ],
)
def test_the_remedy_suits_the_cause_and_the_job(compute, other, job, advice):
    current = (1, 1, 3, 1) if Trait.LISTED_SHARES in job else ()
    _, cause, remedy = judge(MeasuredUpdates(compute, other, 0.0), frozenset(job), current).lines
    assert cause.startswith("one machine is slow: worker 2") and remedy.startswith(advice)


@pytest.mark.parametrize(
    ("workers", "expected"),
    [([2, 2, 2, 2], "worker 2 is slow in some steps"), ([0, 2, 2, 3], "the delays are random")],
)
def test_pauses_are_random_only_if_they_hit_several_workers(workers, expected):
    compute = EVEN.copy()
    compute[[3, 11, 20, 31], workers] = 6
    _, cause, _ = judge(MeasuredUpdates(compute, 0 * EVEN, 0.0), frozenset()).lines
    assert cause.startswith(expected)


@pytest.mark.parametrize(
    ("job", "speeds", "advice"),
    [
        ((), 1, r'worker_shares="auto", cutoff=\S+ would make steps about 1.2 .*with all data'),
        ((Trait.OWN_LOOP,), 1, r"cutoff=\S+LearnedCutoff\(\) would make steps about 1.6"),
        ((Trait.AUTO_SHARES,), 1, r"cutoff=\S+ would"),
        ((Trait.LISTED_SHARES,), 1, r'worker_shares="auto", cutoff=\S+ would'),
        ((), [1, 1, 1, 1.3], r'worker_shares="auto", cutoff=\S+ would'),
        ((Trait.AUTO_SHARES, Trait.WHOLE_BATCHES), 1, r".* without `whole_batches`, cutoff="),
        ((Trait.OWN_DATA,), 1, "no option"),
    ],
)
def test_random_pauses_lead_to_the_learned_cutoff(job, speeds, advice):
    compute = EVEN * speeds
    compute[[3, 11, 20, 31], [0, 2, 1, 3]] = 8
    verdict = judge(MeasuredUpdates(compute, 0 * EVEN, 0.0), frozenset(job))
    assert re.match(advice, verdict.lines[-1]) and verdict.helps == (advice != "no option")


@pytest.mark.parametrize("period", [1, 5])
def test_a_chief_that_saves_often_is_no_slow_machine(period):
    callbacks = 0 * EVEN
    callbacks[::period, 0] = 4
    verdict = judge(MeasuredUpdates(EVEN, callbacks, 0.0, 0 * EVEN), frozenset())
    assert verdict.headline == "Worker 0 spends time in callbacks."
    assert not re.search("machine|host|cutoff|shares", " ".join(verdict.lines))


def test_no_list_is_advised_while_a_worker_is_absent():
    updates = MeasuredUpdates(ONE_SLOW, 0 * EVEN, 0.0)
    verdict = judge(updates, frozenset(), (1,) * 5, workers=[0, 2, 3, 4])
    assert verdict.slow == (3,) and verdict.lines[-1].startswith('`worker_shares="auto"` would')


def test_a_divided_source_that_keeps_its_shares_gets_a_list():
    job = frozenset({Trait.AUTO_SHARES, Trait.WHOLE_BATCHES})
    verdict = judge(MeasuredUpdates(ONE_SLOW, 0 * EVEN, 0.0), job, (1, 1, 1, 1))
    assert verdict.helps and "pass worker_shares=[3, 3, 1, 3] if no host" in verdict.lines[-1]


def test_backup_workers_are_advised_where_the_learned_cutoff_gains_too_little():
    compute = np.full((18, 3), 0.35)
    for step in range(0, 18, 3):
        compute[step, step // 3 % 3] += 1.4
    verdict = judge(MeasuredUpdates(compute, 0 * compute, 0.0), frozenset({Trait.OWN_LOOP}))
    assert verdict.lines[-1].startswith("backup_workers=1 would make steps about")


def test_equal_workers_get_no_advice():
    compute = np.random.default_rng(0).normal(1, 0.05, EVEN.shape)
    assert judge(MeasuredUpdates(compute, 0 * EVEN, 0.0), frozenset()) == SpeedVerdict()


def test_two_isolated_stalls_get_no_advice():
    compute = EVEN.copy()
    compute[[3, 20], [0, 2]] = 9
    assert judge(MeasuredUpdates(compute, 0 * EVEN, 0.0), frozenset()) == SpeedVerdict()


def test_a_worker_that_only_replays_is_described_by_its_step_time():
    fast = WorkerReport(0, 96, 0, 0, 0, 0, 0.0, busy_seconds=0.004)
    slow = WorkerReport(1, 1, 0, 0, 95, 0, 0.001, busy_seconds=0.2)
    assert str(Report(96, (fast, slow))).endswith("for 95, needs 200 ms per step (median: 4 ms)")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("cause", "text", "option"),
    [
        ("slow", "one machine is slow: worker 1", r"worker_shares=\[.*\]"),
        ("random", "the delays are random", r'worker_shares="auto", cutoff=\S+'),
    ],
)
def test_following_the_advice_gives_the_predicted_gain(cause, text, option, tmp_path):
    def run(**arguments):
        job = run_job(
            "straggler_advice.py", tmp_path, workers=3, arguments={"cause": cause, **arguments}
        )
        return min(job.each("end")) - min(job.each("start")), job.logs["worker 0"]

    before, log = run()
    advice = re.search(rf"^({option}).* about ([\d.]+) times as fast", log, re.M)
    assert advice and text in log, log
    if cause == "slow":
        assert log.count("tf_syncdist: waiting for the slowest worker takes") == 1, log
    after, _ = run(option=advice[1])
    assert before / after == pytest.approx(float(advice[2]), rel=0.2)
