"""Accidents and fixed costs are no findings, but recurring pauses and slow input are."""

import time

import numpy as np
import pytest

from tf_syncdist.observability.diagnosis import MeasuredUpdates, diagnose_workers
from tf_syncdist.observability.reports import Report, WorkerReport, notable_input_share
from tf_syncdist.simulation.speed_verdict import learned_cutoff_gain
from tf_syncdist.step.runtime.input_passes import InputTimes
from tf_syncdist.step.runtime.step_reports import StepReports


def stalled(stalls, speeds=1.0, seconds=5.0):
    compute = np.random.default_rng(0).normal(1, 0.02, (40, 4)) * speeds
    for stall in range(stalls):
        compute[6 * stall, stall % 4] += seconds
    return MeasuredUpdates(compute, 0 * compute, 0.0)


@pytest.mark.parametrize(("stalls", "recur"), [(1, False), (2, False), (6, True)])
def test_only_recurring_stalls_call_for_a_cutoff(stalls, recur):
    updates = stalled(stalls, seconds=5.0 if recur else 15.0)
    gain = learned_cutoff_gain(updates)
    assert bool(diagnose_workers(updates, 40).waiting_seconds) == bool(gain) == recur


def test_stalls_do_not_hide_a_slow_worker():
    assert diagnose_workers(stalled(2, [1, 1, 2, 1], seconds=100.0), 40).slow == [2]


def test_a_slightly_slow_worker_is_not_said_to_pause():
    found = diagnose_workers(stalled(0, [1, 1, 1.18, 1]), 40)
    assert (found.slow, found.pausing) == ([2], None)


def input_times():
    reports = StepReports()
    return InputTimes(reports), reports


@pytest.mark.parametrize(
    ("epochs", "first_read", "read", "is_slow"),
    [
        pytest.param(200, 0.05, 0.001, False, id="small arrays"),
        pytest.param(1, 0.5, 0.001, False, id="short job"),
        pytest.param(20, 0.05, 0.02, True, id="slow batches"),
        pytest.param(3, 5.0, 0.001, True, id="slow shuffle buffer"),
    ],
)
def test_the_report_mentions_only_slow_input(epochs, first_read, read, is_slow):
    times, reports = input_times()
    for _ in range(epochs):
        times.pause()
        for seconds in [first_read] + [read] * 9:
            times.waited(seconds)
            times.begin_run()
            times.end_run()
    totals = reports.missed(0)
    worker = WorkerReport(0, 1, 0, 0, 0, 0, 0.0, 0, totals.step_seconds, totals.input_seconds)
    assert (
        ("waited for input" in str(Report(1, (worker,))))
        == bool(notable_input_share(*times.totals))
        == is_slow
    )


@pytest.mark.parametrize("update_seconds", [0.0, 60.0])
def test_the_time_between_steps_is_input_unless_it_is_an_update(update_seconds):
    times, reports = input_times()
    for _ in range(2):
        times.begin_run()
        times.end_run()
        times.add_update(update_seconds)
        time.sleep(0.01)
    assert bool(reports.missed(0).input_seconds) != bool(update_seconds)
