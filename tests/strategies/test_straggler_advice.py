"""The report names the cause of waiting, and its advice gives the gain that it predicts."""

import re

import numpy as np
import pytest

from tf_syncdist.observability.diagnosis import MeasuredUpdates
from tf_syncdist.observability.reports import Report, WorkerReport
from tf_syncdist.option_table import Trait
from tf_syncdist.strategies.straggler_advice import describe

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
        (EVEN, ONE_SLOW, (), "worker 2 loses that time in its input pipeline or callbacks"),
    ],
)
def test_the_remedy_suits_the_cause_and_the_job(compute, other, job, advice):
    current = (1, 1, 3, 1) if Trait.LISTED_SHARES in job else ()
    (_, cause, remedy), _ = describe(MeasuredUpdates(compute, other, 0.0), frozenset(job), current)
    assert cause.startswith("one machine is slow: worker 2") and remedy.startswith(advice)


@pytest.mark.parametrize(
    ("workers", "expected"),
    [([2, 2, 2, 2], "worker 2 is slow in some steps"), ([0, 2, 2, 3], "the delays are random")],
)
def test_pauses_are_random_only_if_they_hit_several_workers(workers, expected):
    compute = EVEN.copy()
    compute[[3, 11, 20, 31], workers] = 6
    (_, cause, _), _ = describe(MeasuredUpdates(compute, 0 * EVEN, 0.0), frozenset())
    assert cause.startswith(expected)


@pytest.mark.parametrize("is_allowed", [True, False])
def test_random_pauses_lead_to_the_learned_cutoff(is_allowed):
    compute = EVEN.copy()
    compute[[3, 11, 20, 31], [0, 2, 1, 3]] = 8
    job = frozenset([Trait.AUTO_SHARES if is_allowed else Trait.LISTED_SHARES])
    (_, _, remedy), helps = describe(MeasuredUpdates(compute, 0 * EVEN, 0.0), job)
    assert helps == is_allowed == ("LearnedCutoff() would make steps about 1.6" in remedy)


def test_equal_workers_get_no_advice():
    compute = np.random.default_rng(0).normal(1, 0.05, EVEN.shape)
    assert describe(MeasuredUpdates(compute, 0 * EVEN, 0.0), frozenset()) == ([], False)


def test_two_isolated_stalls_get_no_advice():
    compute = EVEN.copy()
    compute[[3, 20], [0, 2]] = 9
    assert describe(MeasuredUpdates(compute, 0 * EVEN, 0.0), frozenset()) == ([], False)


def test_a_worker_that_only_replays_is_described_by_its_step_time():
    fast = WorkerReport(0, 96, 0, 0, 0, 0, 0.0, busy_seconds=0.004)
    slow = WorkerReport(1, 1, 0, 0, 95, 0, 0.001, busy_seconds=0.2)
    assert str(Report(96, (fast, slow))).endswith("for 95, needs 200 ms per step (median: 4 ms)")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("cause", "text", "option"),
    [
        ("slow", "one machine is slow: worker 1", "worker_shares"),
        ("random", "the delays are random", "(?:cutoff|backup_workers)"),
    ],
)
def test_following_the_advice_gives_the_predicted_gain(cause, text, option, tmp_path):
    def run(**arguments):
        job = run_job(
            "straggler_advice.py", tmp_path, workers=3, arguments={"cause": cause, **arguments}
        )
        return min(job.each("end")) - min(job.each("start")), job.logs["worker 0"]

    before, log = run()
    advice = re.search(rf"^({option}=(?:\[.*\]|\S+)).* about ([\d.]+) times as fast", log, re.M)
    assert advice and text in log, log
    if cause == "slow":
        assert log.count("tf_syncdist: waiting for the slowest worker takes") == 1, log
    after, _ = run(option=advice[1])
    assert before / after == pytest.approx(float(advice[2]), rel=0.2)
