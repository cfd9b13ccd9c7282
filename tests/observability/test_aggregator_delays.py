"""Hosts that pause at random lead to advice for `ps` hosts, not for compression."""

import pytest

from tf_syncdist.control.late_aggregators import MIN_DELAY_SECONDS, DelayMeter
from tf_syncdist.observability.advice import JobSetup, about_communication
from tf_syncdist.observability.aggregator_delays import DelayHistory
from tf_syncdist.observability.reports import Report, TimingReport, WorkerReport

from .. import hosts  # noqa: F401 - makes `benchmarks` importable

from benchmarks.stragglers.hosts import trials  # isort: skip


def advice(history, communication):
    workers = tuple(WorkerReport(worker, 900, 0, 0, 0, 0, 0.0) for worker in range(4))
    report = Report(900, workers, timing=TimingReport(0.1 + communication, 0.1, communication))
    setup = JobSetup(True, 10**7, {"low_rank": 10**5})
    return "\n".join(about_communication(report, setup, history.recurring()))


def with_random_pauses(seed, seconds=300):
    """Returns the history that the aggregators' meters produce under the benchmark's pauses."""
    pauses, samples = trials.pauses("pausing_hosts", seed, seconds), [{} for _ in range(seconds)]
    for host in range(trials.WORKERS):
        meter, own = DelayMeter(0.0, 0.0), [pause for pause in pauses if pause.host == host]
        for second, sample in enumerate(samples):
            while (due := meter.due_at) < second:
                meter.on_tick(next((p.end for p in own if p.start <= due < p.end), due), 0.0)
            if meter.delay_seconds > MIN_DELAY_SECONDS:
                sample[f"the machine of worker {host}"] = meter.delay_seconds
    history = DelayHistory()
    for sample in samples:
        history.add(sample, ())
    return history


@pytest.mark.parametrize("seed", range(5))
def test_random_pauses_are_named_whether_or_not_they_hit_the_median_update(seed):
    history = with_random_pauses(seed)
    for communication in (0.001, 0.02, 0.3):
        text = advice(history, communication)
        assert "--ps_hosts" in text and "3 more were late" in text and "low_rank" not in text


def test_pauses_do_not_hide_a_slow_link():
    history = with_random_pauses(0)
    assert "low_rank" in advice(history, 1.0) and "--ps_hosts" in advice(history, 1.0)
    assert "low_rank" in advice(history, 9.0) and "--ps_hosts" not in advice(history, 9.0)


@pytest.mark.parametrize(("excluded_at", "samples"), [(3, 10), (20, 1000)])
def test_a_host_that_was_soon_excluded_needs_no_advice(excluded_at, samples):
    history = DelayHistory()
    for sample in range(samples):
        history.add({"ps 1": 0.3}, ["ps 1"] * (sample >= excluded_at))
    assert not advice(history, 0.02)
