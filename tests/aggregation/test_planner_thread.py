"""The thread that plans, and the process that trains models for it."""

import functools
import os
import sys
import textwrap
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tf_syncdist.aggregation.adaptive_cutoff.model_training import Trainings
from tf_syncdist.aggregation.adaptive_cutoff.planner_thread import Planning, TraceFile
from tf_syncdist.cutoff import LearnedCutoff, RoundTimes, traces
from tf_syncdist.cutoff.planning import Plan
from tf_syncdist.cutoff.policies.learned import LearnedPlanner
from tf_syncdist.cutoff.predictors import models

from ..cutoff.models import model
from ..cutoff.regimes import regimes, round_times
from ..transport.conftest import Service


def times(run: int) -> RoundTimes:
    """Returns a round of two workers."""
    return RoundTimes(run, np.array([1.0, 2.0]), 2.0, np.ones(2, bool))


class Planner:
    """Notes what it is told, and plans when it may."""

    def __init__(self) -> None:
        self.seen: list[int] = []
        self.may_plan = threading.Event()

    def observe(self, told: RoundTimes) -> None:
        self.seen.append(told.run)

    def plan(self) -> Plan:
        assert self.may_plan.wait(60)
        return Plan(len(self.seen) % 2 + 1, None, "of the test")


class Heard:
    """What came of it."""

    def __init__(self) -> None:
        self.plans: list[tuple[int, Plan]] = []
        self.failures: list[tuple[str, Exception]] = []
        self.events: list[str] = []

    def planning(self, planner: object, **more: Any) -> Planning:
        """Starts the thread."""
        return Planning(
            planner,
            lambda run, plan: self.plans.append((run, plan)),
            lambda what, error: self.failures.append((what, error)),
            self.events.append,
            **more,
        )


def test_all_rounds_are_seen_and_it_is_planned_for_the_newest() -> None:
    planner, heard = Planner(), Heard()
    with closing(heard.planning(planner)) as planning:
        planning.tell(times(0))
        Service.until(lambda: planner.seen)
        for run in (1, 2, 5):
            planning.tell(times(run))
        planner.may_plan.set()
        Service.until(lambda: len(heard.plans) == 2)
    assert planner.seen == [0, 1, 2, 5]
    plans = [(1, Plan(2, None, "of the test")), (6, Plan(1, None, "of the test"))]
    assert heard.plans == plans and not heard.failures
    planning.close()


def test_a_planner_that_fails_is_not_asked_again() -> None:
    planner, heard = Planner(), Heard()
    planner.plan = lambda: 1 / 0
    with closing(heard.planning(planner)) as planning:
        planning.tell(times(0))
        Service.until(lambda: heard.failures)
        planning.tell(times(1))
    assert [what for what, _ in heard.failures] == ["plan"] and not heard.plans
    assert planner.seen == [0]


def test_a_trace_is_written_at_the_end_and_what_hinders_that_is_said_once(tmp_path: Path) -> None:
    heard = Heard()
    path = tmp_path / "trace.npz"
    trace = TraceFile(str(path), 2, heard.events.append)
    with closing(heard.planning(None, trace=trace)) as planning:
        planning.tell(times(0))
        planning.tell(times(1))
        planning.close(60)
    assert traces.load(path).num_rounds == 2 and not heard.events
    file = TraceFile(str(tmp_path / "none" / "trace.npz"), 2, heard.events.append)
    file.observe([times(0)])
    file.save()
    file.save()
    (event,) = heard.events
    assert "could not be written" in event and "none" in event


# Training.


until = functools.partial(Service.until, seconds=120.0)

SECONDS = regimes(150, 12, 4, 2.5, seed=0)


def learner() -> LearnedPlanner:
    """Returns a planner that wants a model."""
    planner = LearnedCutoff(warmup_rounds=100, seed=7).planner(12)
    for run, row in enumerate(SECONDS[:100]):
        planner.observe(round_times(row, None, run))
    return planner


@pytest.fixture
def idle(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Notes who is to run only when others do not, and lets it run as usual.

    On a busy machine a training gets no time at all, not even to end, and tests cannot wait for it.
    """
    noted: list[int] = []

    def note(pid: int, policy: int, _: os.sched_param) -> None:
        assert policy == os.SCHED_IDLE
        noted.append(pid)

    monkeypatch.setattr(os, "sched_setscheduler", note)
    return noted


def trained(planner: LearnedPlanner, program: str) -> list[str]:
    """Lets a program train a model, and returns what is logged."""
    events: list[str] = []
    command = [sys.executable, "-c", textwrap.dedent(program)]
    with closing(Trainings(planner, events.append, command)) as trainings:

        def is_over() -> bool:
            trainings.look()
            return len(events) == 2

        until(is_over)
    return events


@pytest.mark.usefixtures("idle")
def test_a_model_is_trained_in_another_process_and_used(tmp_path: Path) -> None:
    models.save(tmp_path / "model.npz", model(12))
    planner = learner()
    os.environ["TF_CONFIG"] = "{}"
    try:
        events = trained(
            planner,
            f"""
            import os, shutil, sys
            flags = dict(a[2:].split("=") for a in sys.argv[1:])
            assert os.path.getsize(flags["trace"]) > 1000 and flags["seed"] == "7"
            assert "TF_CONFIG" not in os.environ and os.environ["CUDA_VISIBLE_DEVICES"] == "-1"
            shutil.copy({str(tmp_path / "model.npz")!r}, flags["output"])
            """,
        )
    finally:
        del os.environ["TF_CONFIG"]
    assert events[1] == "a model of the workers' step times has been trained"
    for run, row in enumerate(SECONDS[100:], 100):
        planner.observe(round_times(row, None, run))
    assert planner.plan().reason == "predicted by the hidden Markov chains"


@pytest.mark.usefixtures("idle")
def test_a_training_that_fails_says_why_and_leaves_nothing(tmp_path: Path) -> None:
    where = tmp_path / "where"
    program = f"""
        import pathlib, sys
        pathlib.Path({str(where)!r}).write_text(sys.argv[1].partition("=")[2])
        sys.exit("no luck")
    """
    planner = learner()
    assert trained(planner, program)[1].endswith("was trained: exit code 1: no luck")
    assert not Path(where.read_text()).parent.exists()
    # Rounds go on without it.
    assert planner.plan().reason.startswith("predicted by")


def test_a_training_has_what_others_leave_and_ends_with_the_thread(idle: list[int]) -> None:
    heard = Heard()
    with closing(heard.planning(learner())) as planning:
        planning.tell(round_times(SECONDS[100], None, 100))
        process = until(lambda: planning._trainings._process)  # noqa: SLF001
        planning.close(60)
    assert until(lambda: process.poll() is not None)
    assert idle == [process.pid]
    assert heard.plans and not heard.failures
