"""The final report separates communication from stragglers, and names an option that helps."""

import dataclasses

import pytest

from tf_syncdist.aggregation.rounds.worker_times import WorkerTimes
from tf_syncdist.observability.advice import JobSetup, about_communication
from tf_syncdist.observability.reports import Report, TimingReport, WorkerReport
from tf_syncdist.proto import tf_syncdist_pb2 as pb

SETUP = JobSetup(True, 100_000_000, {"low_rank": 2_000_000, "bfloat16": 50_000_000})


def advice(waits, steps=100, accumulated=0, **changes):
    """Returns the advice for steps of 1 s, in which the workers take turns with the `waits`."""
    times, workers = WorkerTimes(len(waits)), range(len(waits))
    for step in range(steps):
        for worker in workers:
            times.add(worker, pb.StepFinished(step=2 * step, elapsed_seconds=accumulated))
            update = pb.StepFinished(step=2 * step + 1, all_reduces=1, outcome=pb.CONTRIBUTED)
            update.elapsed_seconds, update.wait_seconds = 1.0, waits[(worker + step) % len(waits)]
            times.add(worker, update)
    counts = tuple(WorkerReport(worker, steps, 0, 0, 0, 0, 0.0) for worker in workers)
    report = Report(steps, counts, timing=times.timing())
    return "\n".join(about_communication(report, dataclasses.replace(SETUP, **changes)))


def test_a_slow_network_gets_figures_and_options():
    text = advice([0.8, 0.8])
    assert "80 % of an update: 800 ms of 1.00 s" in text
    assert "faster, with an estimated 400 ms" in text
    assert '"low_rank" would send 2 instead of 100 MB, for about 216 ms' in text
    assert "slower, with up to 1.60 s" in advice([0.8] * 8)


def test_stragglers_accumulation_and_short_jobs_get_no_advice():
    assert not advice([0.9, 0.9, 0.9, 0.01])
    assert not advice([0.8, 0.8], accumulated=1.0)
    assert not advice([0.8, 0.8], steps=6) and not advice([0.8, 0.8], steps=0)


@pytest.mark.parametrize(
    "change", [{"uses_network": False}, {"all_reduces": 1000}, {"compressed_bytes": {}}]
)
def test_compression_is_suggested_only_where_it_can_help(change):
    text = advice([0.8, 0.8], **change)
    assert "larger batch" in text and "compression" not in text


def test_several_gpu_workers_on_a_host_are_advised_to_merge():
    assert "one worker per host" in advice([0.6] * 8, gpu_workers_on_host=8)
    assert "one worker per host" not in advice([0.6] * 8, gpu_workers_on_host=1)
    assert not advice([0.2] * 8, gpu_workers_on_host=8)


@pytest.mark.parametrize(
    ("delay", "idle", "is_named"), [(0.3, (), True), (0.03, (), False), (0.3, ("ps 1",), False)]
)
def test_a_late_aggregator_is_told_from_a_slow_link(delay, idle, is_named):
    counts = tuple(WorkerReport(worker, 100, 0, 0, 0, 0, 0.0) for worker in range(2))
    timing = TimingReport(1.0, 0.2, 0.8)
    report = Report(100, counts, idle=idle, timing=timing, late_aggregators={"ps 1": delay})
    text = "\n".join(about_communication(report, SETUP))
    assert ("ps 1 often gets no CPU time, and responds 300 ms late" in text) == is_named
    assert ("low_rank" in text) != is_named
    assert ("because its aggregator often gets no CPU time" in str(report)) == bool(idle)
