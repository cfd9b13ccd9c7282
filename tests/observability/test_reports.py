"""The lines of a report."""

import pytest

from tf_syncdist.observability.reports import CutoffReport, Report, WorkerReport


def test_every_worker_has_a_line_that_says_how_it_did() -> None:
    report = Report(
        120,
        (
            WorkerReport(0, 120, 0, 0, 0, 0, 0.001),
            WorkerReport(1, 119, 1, 1, 0, 0, 0.012),
            WorkerReport(2, 89, 3, 0, 28, 0, 0.160),
            WorkerReport(3, 7, 0, 0, 0, 0, 0.012),
        ),
    )
    assert str(report).splitlines() == [
        "120 steps with 4 workers",
        "worker 0 took part in all 120 steps, 11 ms faster than the median",
        "worker 1 took part in 119 of 120 steps, was too late for 1, as fast as the median",
        "worker 2 took part in 89 of 120 steps, was too late for 31, 148 ms slower than the median",
        "worker 3 took part in 7 of 120 steps, was absent from 113, as fast as the median",
    ]


def test_rounds_that_values_were_kept_back_from_are_told_if_there_are_any() -> None:
    report = Report(
        20,
        (
            WorkerReport(0, 20, 0, 0, 0, 0, 0.0, nonfinite=0),
            WorkerReport(1, 17, 3, 0, 0, 0, 0.0, nonfinite=3),
        ),
    )
    assert str(report).splitlines() == [
        "20 steps with 2 workers",
        "worker 0 took part in all 20 steps, as fast as the median",
        "worker 1 took part in 17 of 20 steps, was too late for 3, withheld gradients with NaN or "
        "Inf in 3, as fast as the median",
    ]


def test_who_waits_for_input_is_told() -> None:
    times = [(10.0, 0.4), (10.0, 4.5)]
    workers = [WorkerReport(w, 20, 0, 0, 0, 0, 0.0, 0, *t) for w, t in enumerate(times)]
    assert str(Report(20, tuple(workers))).splitlines()[1:] == [
        "worker 0 took part in all 20 steps, as fast as the median",
        "worker 1 took part in all 20 steps, as fast as the median, waited for input 45 % of the "
        "time",
    ]


def test_a_single_worker_has_no_rounds_with_others() -> None:
    assert str(Report(0, ())) == "0 steps by a single worker"


def test_what_was_refused_has_a_line_of_its_own() -> None:
    workers = (WorkerReport(0, 2, 0, 0, 0, 0, 0.0),)
    refused = {"stream too many": 3, "call without the job's token": 12}
    assert str(Report(2, workers, refused)).splitlines()[1:] == [
        "worker 0 took part in all 2 steps, as fast as the median",
        "the aggregator refused 15 times: 12 x call without the job's token, 3 x stream too many",
    ]
    assert len(str(Report(2, workers)).splitlines()) == 2


def test_a_machine_without_gradients_is_told() -> None:
    workers = (WorkerReport(0, 2, 0, 0, 0, 0, 0.0),)
    *_, line = str(Report(2, workers, idle=("the machine of worker 3",))).splitlines()
    assert line == (
        "the machine of worker 3 is excluded from gradient aggregation, because its network is slow"
    )


def test_a_worker_whose_counts_were_lost_is_not_said_to_have_been_absent_all_the_time() -> None:
    lost = WorkerReport(0, 0, 0, 0, 0, 0, 0.0, uncounted=50)
    workers = (lost, WorkerReport(1, 300, 0, 0, 0, 0, 0.0))
    assert "from 300 (50 may only be uncounted" in str(Report(300, workers, inherited_rounds=50))


def test_counts_that_survived_a_failover_are_not_marked_as_uncertain():
    workers = (WorkerReport(0, 10, 0, 0, 0, 0, 0.0), WorkerReport(1, 90, 0, 0, 0, 0, 0.0))
    assert "was absent from 80, as fast" in str(Report(90, workers, inherited_rounds=50))


@pytest.mark.parametrize("count", [2, 20])
def test_without_a_cutoff_workers_that_caught_up_were_not_too_late(count):
    workers = tuple(WorkerReport(worker, 20, 1, 0, 179, 177, 0.1) for worker in range(count))
    text = str(Report(200, workers, waits_for_all=True))
    assert "took part in 20 of 200 steps, only applied the result of 3, " in text
    assert "late" not in text


def test_a_newcomer_was_not_late_and_empty_places_have_one_line() -> None:
    counts = [(200, 0, 0, 0, 0, 0.1), (20, 0, 0, 180, 178, 0.1), *[(0, 0, 0, 0, 0, 0.0)] * 3]
    workers = tuple(WorkerReport(worker, *own) for worker, own in enumerate(counts))
    assert str(Report(200, workers)).splitlines() == [
        "200 steps with 2 of 5 workers",
        "worker 0 took part in all 200 steps, as fast as the median",
        "worker 1 took part in 20 of 200 steps, was too late for 2, was absent from 178, as fast "
        "as the median",
        "workers 2, 3, 4 took part in no step",
    ]
    first, *lines = str(Report(200, workers, is_elastic=True)).splitlines()
    assert first == "200 steps with 2 workers" and len(lines) == 2


def test_what_a_cutoff_policy_has_chosen_is_a_line() -> None:
    workers = (WorkerReport(0, 20, 0, 0, 0, 0, 0.0), WorkerReport(1, 17, 3, 0, 0, 0, 0.0))
    told = CutoffReport("Deadline(seconds=1)", 20, 1.85, 1, 2, 0.5, None, "", "")
    *_, line = str(Report(20, workers, cutoff=told)).splitlines()
    assert line == (
        "Deadline(seconds=1) closed the last 20 rounds with 1 to 2 of 2 contributions "
        "(mean 1.9), after 0.5 s"
    )
    told = told._replace(expected_seconds=0.4567, reason="of the test", failure="it broke")
    *_, line = str(Report(20, workers, cutoff=told)).splitlines()
    assert line.endswith(
        "after 0.5 s (predicted: 0.457 s); of the test; fell back to full sync, because it broke"
    )
    *_, line = str(Report(0, workers, cutoff=told._replace(rounds=0, failure=""))).splitlines()
    assert line == "Deadline(seconds=1) has not closed a round yet"
