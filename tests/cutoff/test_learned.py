"""The life of a learned cutoff: prediction from the start, learning, and what a change costs."""

from pathlib import Path

import numpy as np
import pytest

from tf_syncdist.cutoff import LearnedCutoff, RoundTimes, SliceView
from tf_syncdist.cutoff.planning import Plan, least_count
from tf_syncdist.cutoff.policies import replay
from tf_syncdist.cutoff.policies.learned import LearnedPlanner, untrained
from tf_syncdist.cutoff.policies.registry import deserialize, serialize
from tf_syncdist.cutoff.predictors import models
from tf_syncdist.cutoff.predictors.models import RunTimeModel
from tf_syncdist.errors import RunTimeModelError
from tf_syncdist.simulation import laws

from .models import model
from .regimes import regimes, round_times

N = 24
SWITCHING = regimes(1500, N, 4, 2.5, seed=3)
STEADY = regimes(1500, N, 4, 1.0, seed=3)
MODEL = model()
# The default gives up gains below `min_gain`, so only the paper's rule can come close to an oracle.
PAPER = LearnedCutoff(min_gain=None)


def play(planner: LearnedPlanner, seconds: np.ndarray) -> list[Plan]:
    """Runs rounds by the planner's own plans, which are returned."""
    plans = []
    for run, row in enumerate(seconds):
        plans.append(planner.plan())
        planner.observe(round_times(row, plans[-1].count, run))
    return plans


def throughput(plans: list[Plan], seconds: np.ndarray) -> float:
    lengths = [np.sort(row)[plan.count - 1] for plan, row in zip(plans, seconds, strict=True)]
    return sum(plan.count for plan in plans) / sum(lengths)


def with_model(trained: RunTimeModel = MODEL) -> LearnedPlanner:
    return LearnedPlanner(LearnedCutoff(), N, trained)


def test_it_predicts_from_the_second_round_on() -> None:
    planner = LearnedCutoff().planner(N)
    plans = play(planner, SWITCHING)
    assert plans[0] == Plan(N, None, "no round has completed yet")
    assert all(plan.reason.startswith("predicted by the ") for plan in plans[1:])
    oracle = replay.oracle_throughput(SWITCHING, 6)
    assert throughput(plans, SWITCHING) > 0.94 * oracle
    assert throughput(plans, SWITCHING) > 1.1 * replay.static_throughputs(SWITCHING).max()
    closed = [np.sort(row)[p.count - 1] for p, row in zip(plans, SWITCHING, strict=True)]
    expected = [plan.expected_seconds for plan in plans[1:]]
    # A mean, with the rare rounds in which a node slows down.
    assert np.median(np.abs(np.array(expected) / closed[1:] - 1)) < 0.06


@pytest.mark.parametrize(
    "law, workers, nodes, share",
    [
        ("regime_switching", 158, 4, 0.95),
        ("several_speeds", 64, 16, 0.95),
        ("drift", 158, 4, 0.95),
        # Some machine slows down in every fifth round.
        ("regime_switching", 2175, 32, 0.91),
    ],
)
def test_the_first_rounds_are_near_the_oracle_and_as_good_as_with_any_predictor_alone(
    law: str, workers: int, nodes: int, share: float
) -> None:
    rounds = 1000 if workers < 1000 else 400
    seconds = laws.law(law, nodes).sample(rounds, workers, np.random.default_rng([0, 0]))
    least = least_count(0.25, workers)
    learned = throughput(play(PAPER.planner(workers), seconds), seconds)
    assert learned > share * replay.oracle_throughput(seconds, least)
    assert learned > replay.static_throughputs(seconds).max()
    for predictor in untrained(workers).values():
        assert learned > 0.99 * replay.replay(predictor, seconds, least, full_rounds=1)


def test_no_fixed_cutoff_is_better_where_workers_are_alike() -> None:
    random = np.random.default_rng(0)
    for seconds in (STEADY, 1 + random.exponential(0.1, (600, N)), 1 + random.pareto(3, (600, N))):
        best = replay.static_throughputs(seconds).max()
        assert throughput(play(PAPER.planner(N), seconds), seconds) > 0.98 * best
        assert throughput(play(LearnedCutoff().planner(N), seconds), seconds) > 0.95 * best


def test_a_model_is_wanted_after_the_first_rounds_and_again_after_more() -> None:
    planner = LearnedCutoff(warmup_rounds=100, seed=3).planner(N)
    wanted = {}
    for run, row in enumerate(SWITCHING):
        planner.observe(round_times(row, planner.plan().count, run))
        lesson = planner.lesson()
        if lesson is not None:
            wanted[run + 1] = (lesson.trace.num_rounds, lesson.seed)
    assert wanted == {100: (100, 3), 400: (400, 3)}


def test_a_model_is_followed_where_it_predicts_best() -> None:
    planner = with_model()
    plans = play(planner, SWITCHING)
    reasons = [plan.reason for plan in plans[100:]]
    assert reasons.count("predicted by the hidden Markov chains") > 0.7 * len(reasons)
    assert throughput(plans, SWITCHING) > 0.95 * replay.oracle_throughput(SWITCHING)
    # It is the same if it comes when the job runs.
    planner = LearnedCutoff().planner(N)
    play(planner, SWITCHING[:400])
    planner.use(MODEL)
    play(planner, SWITCHING[400:600])
    assert planner.plan().reason == "predicted by the hidden Markov chains"


@pytest.mark.parametrize(
    "factor, before, changed",
    [(2.5, SWITCHING[:300], SWITCHING[:500] * 1.5), (1.0, STEADY[:300], SWITCHING[:500])],
)
def test_a_changed_cluster_costs_little(
    factor: float, before: np.ndarray, changed: np.ndarray
) -> None:
    planner = with_model(model(factor=factor))
    play(planner, before)
    plans = play(planner, changed)
    assert throughput(plans, changed) > 0.93 * replay.oracle_throughput(changed)


def test_workers_that_have_left_are_not_planned_for_and_are_when_they_are_back() -> None:
    planner = with_model()
    play(planner, SWITCHING[:40])
    for row in STEADY[:30]:
        times = round_times(row[4:])
        planner.observe(
            RoundTimes(
                0,
                np.r_[np.full(4, np.nan), times.seconds],
                times.closed_seconds,
                np.arange(N) >= 4,
            )
        )
        assert planner.plan().count <= N - 4
    play(planner, STEADY[30:40])
    assert planner.plan().count > N - 4


def test_no_plan_is_below_the_fraction() -> None:
    # Half of the workers are ten times as fast as the others.
    seconds = regimes(200, N, 4, 1.0, seed=1)
    seconds[:, 6:] *= 10
    for min_fraction, count in ((0.25, 6), (0.5, N), (1.0, N)):
        policy = LearnedCutoff(min_fraction=min_fraction)
        plans = play(LearnedPlanner(policy, N, MODEL), seconds)
        assert plans[-1].count >= min_fraction * N
        assert abs(plans[-1].count - count) <= 2


def test_a_file_is_looked_into_when_it_is_given_and_read_by_the_planner(tmp_path: Path) -> None:
    path = tmp_path / "model.npz"
    with pytest.raises(RunTimeModelError, match="does not exist"):
        LearnedCutoff.load(path)
    models.save(path, MODEL)
    policy = LearnedCutoff.load(path, seed=3)
    assert policy == LearnedCutoff(model=str(path), seed=3)
    assert play(policy.planner(N), SWITCHING[:30])[-1].reason.startswith("predicted by")
    path.write_bytes(b"")
    with pytest.raises(RunTimeModelError, match="truncated"):
        policy.planner(N)


def test_a_job_with_other_workers_goes_on_as_without_a_model(tmp_path: Path) -> None:
    models.save(tmp_path / "model.npz", MODEL)
    planner = LearnedCutoff.load(tmp_path / "model.npz").planner(12)
    plans = play(planner, regimes(100, 12, 2, 2.5, seed=0))
    assert all(p.reason.endswith("; the model is for 24 workers, not 12") for p in plans)
    assert plans[-1].reason.startswith("predicted by")


@pytest.mark.parametrize(
    "arguments, part",
    [
        ({"model": 3}, "path of a file"),
        ({"model": ""}, "path of a file"),
        ({"warmup_rounds": 99}, "at least 100"),
        ({"warmup_rounds": 200.0}, "float"),
        ({"warmup_rounds": True}, "bool"),
        ({"seed": -1}, "at least 0"),
        ({"min_fraction": 0}, "min_fraction=0"),
        ({"min_fraction": 1.5}, "min_fraction=1.5"),
    ],
)
def test_arguments_that_make_no_sense_are_refused(arguments: dict, part: str) -> None:
    with pytest.raises(ValueError, match="Received: ") as error:
        LearnedCutoff(**arguments)
    assert part in str(error.value)


def test_the_policy_travels_and_decides_as_planned() -> None:
    policy = LearnedCutoff("model.npz", 200, 0.5, 7)
    assert deserialize(serialize(policy)) == policy
    assert policy.replicas_to_aggregate(10) == 10
    view = SliceView(1.0, 0.0, 6, 10, 10, Plan(7, 0.9, "why"))
    assert not policy.decide(view).close
    decision = policy.decide(view._replace(contributions=7))
    assert decision.close and "why" in decision.reason
    assert not policy.decide(view._replace(contributions=9, plan=None)).close
