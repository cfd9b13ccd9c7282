"""Simulated jobs: that they do what workers and a service would have done."""

import heapq

import numpy as np
import pytest

from tf_syncdist.cutoff import BackupWorkers, FullSync, OrderStatistics
from tf_syncdist.cutoff.planning import Decision, Plan
from tf_syncdist.cutoff.policies.replay import static_throughputs
from tf_syncdist.simulation import comparison, laws
from tf_syncdist.simulation.jobs import simulate


def heavy(rounds: int, workers: int, seed: int = 0) -> np.ndarray:
    """Run-times of which some are longer than several rounds."""
    return laws.law("pareto:1.2").sample(rounds, workers, np.random.default_rng(seed))


@pytest.mark.parametrize("b", [0, 1, 7, 29])
def test_a_job_with_backup_workers_gives_the_order_statistics_of_its_times(b: int) -> None:
    seconds = heavy(50, 30)
    outcome = simulate(seconds, BackupWorkers(b))
    assert outcome.round_seconds == pytest.approx(np.sort(seconds, axis=1)[:, 29 - b])
    assert outcome.throughput == pytest.approx(static_throughputs(seconds)[29 - b])
    assert (outcome.contributions == 30 - b).all()
    assert outcome.dropped.sum() == 50 * b
    assert outcome.reason == f"the first {30 - b} of 30 workers arrived"


def test_the_oracle_in_the_rounds_is_the_oracle_of_the_sorted_times() -> None:
    seconds = heavy(50, 30)
    outcome = simulate(seconds, comparison.GreedyOracle())
    assert outcome.throughput == pytest.approx(comparison.greedy_throughput(seconds))
    assert outcome.contributions.min() >= 8
    assert outcome.throughput >= static_throughputs(seconds).max()


def reference(seconds: np.ndarray, b: int) -> tuple[list[float], list[list[str]]]:
    """A job whose late workers stay busy, event by event, without the code of the service.

    Returns:
        When each round is closed, and what became of each worker in each round.
    """
    rounds, workers = seconds.shape
    outcomes = [["" for _ in range(workers)] for _ in range(rounds)]
    closed: list[float] = []
    events = [(seconds[0, w], w, 0) for w in range(workers)]
    heapq.heapify(events)
    number = 0
    while len(closed) < rounds:
        now, worker, run = heapq.heappop(events)
        if run < len(closed):
            outcomes[run][worker] = "late"
            for skipped in range(run + 1, len(closed)):
                outcomes[skipped][worker] = "skipped"
            run = len(closed)
            heapq.heappush(events, (now + seconds[run, worker], worker, run))
            continue
        outcomes[run][worker] = "contributed"
        number += 1
        if number == workers - b:
            closed.append(now)
            number = 0
            for w in range(workers):
                if outcomes[run][w] == "contributed" and run + 1 < rounds:
                    heapq.heappush(events, (now + seconds[run + 1, w], w, run + 1))
    return closed, outcomes


@pytest.mark.parametrize("b", [0, 1, 4, 11])
def test_late_workers_stay_busy_as_in_a_simulation_event_by_event(b: int) -> None:
    seconds = heavy(80, 12, seed=b)
    closed, outcomes = reference(seconds, b)
    outcome = simulate(seconds, BackupWorkers(b), late_workers_stay_busy=True)
    assert np.cumsum(outcome.round_seconds) == pytest.approx(closed)
    for name, counted in (
        ("contributed", outcome.contributed),
        ("late", outcome.dropped),
        ("skipped", outcome.skipped),
    ):
        assert counted.tolist() == [sum(r[w] == name for r in outcomes) for w in range(12)]
    if b > 1:
        assert outcome.skipped.sum() > 0
        assert outcome.throughput < simulate(seconds, BackupWorkers(b)).throughput


def test_a_planner_is_told_what_a_service_would_know() -> None:
    told = []

    class Listening(OrderStatistics):
        def planner(self, num_workers: int):
            class Planner:
                def observe(self, times):
                    told.append(times)

                def plan(self):
                    return Plan(2, 1.0, "two")

            return Planner()

    seconds = np.array([[3.0, 1.0, 2.0], [1.0, 5.0, 4.0]])
    simulate(seconds, Listening())
    assert [t.run for t in told] == [0, 1]
    assert told[0].seconds == pytest.approx([np.nan, 1.0, 2.0], nan_ok=True)
    assert told[1].seconds == pytest.approx([1.0, np.nan, 4.0], nan_ok=True)
    assert [t.closed_seconds for t in told] == pytest.approx([2.0, 4.0])
    assert all(t.present.all() for t in told)


def test_workers_that_are_busy_are_slow_in_the_eyes_of_a_planner() -> None:
    """Its time in a round is what it needs from the round's opening, the older one included."""
    told = []

    class Listening(BackupWorkers):
        def planner(self, num_workers: int):
            class Planner:
                def observe(self, times):
                    told.append(times.seconds)

                def plan(self):
                    return Plan(2, 1.0, "two")

            return Planner()

    seconds = np.array([[1.0, 1.0, 1.5], [1.0, 3.0, 1.0]])
    simulate(seconds, Listening(1), late_workers_stay_busy=True)
    assert told[0] == pytest.approx([1.0, 1.0, np.nan], nan_ok=True)
    # The third one is free half a second after the second round has begun.
    assert told[1] == pytest.approx([1.0, np.nan, 1.5], nan_ok=True)


def test_a_policy_that_fails_ends_the_simulation() -> None:
    class Failing(FullSync):
        def decide(self, view) -> Decision:
            raise ArithmeticError("of this test")

    with pytest.raises(RuntimeError, match="Failing could not decide .*of this test"):
        simulate(heavy(3, 3), Failing())
