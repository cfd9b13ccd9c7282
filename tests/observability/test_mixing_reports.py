"""What reports of strategies that mix models say."""

from tf_syncdist.observability.mixing_reports import Exchanges, MixingReport
from tf_syncdist.observability.reports import Report, WorkerReport


def test_one_learner_in_all_is_averaged_with_nobody() -> None:
    found = MixingReport(0, 1, 12, Exchanges(), learners=(0.0,), rounds=Report(12, ()))
    assert str(found) == "12 steps by a single worker with 1 learner"


def test_learners_of_one_worker() -> None:
    own = Exchanges(4, 4)
    found = MixingReport(0, 1, 12, own, learners=(0.01234, 0.02), rounds=Report(12, ()))
    assert str(found) == (
        "12 steps by a single worker with 2 learners, averaged in 4 of them without staleness\n"
        "learners of worker 0 are at a distance of 0.0123 to 0.02 from the central model, "
        "relative to its norm"
    )
    assert found.own.mean_staleness == 0


def test_learners_of_several_workers_and_who_was_in_time() -> None:
    workers = (WorkerReport(0, 12, 0, 0, 0, 0, 0.0), WorkerReport(1, 10, 0, 0, 0, 0, 0.5))
    own, rounds = Exchanges(12, 12), Report(12, workers)
    found = MixingReport(1, 2, 12, own, learners=(0.5, 0.25), rounds=rounds)
    assert str(found).splitlines() == [
        "12 steps by 2 workers with 2 learners each, averaged in all of them without staleness",
        "12 steps with 2 workers",
        "worker 0 took part in all 12 steps, 250 ms faster than the median",
        "worker 1 took part in 10 of 12 steps, was absent from 2, 250 ms slower than the median",
        "learners of worker 1 are at a distance of 0.25 to 0.5 from the central model, "
        "relative to its norm",
    ]
