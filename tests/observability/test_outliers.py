"""The report of a large job lists its outliers, and summarizes the other workers."""

from pathlib import Path

import pytest

from tf_syncdist.observability.mixing_reports import Exchanges, MixingReport
from tf_syncdist.observability.reports import Report, WorkerReport

SLOW = {"contributed": 600, "late": 400, "mean_delay_seconds": 0.2}


def lines(changes, count=100, **fields):
    workers = [WorkerReport(w, 1000 - w % 5, w % 5, 0, 0, 0, w % 5 / 1000) for w in range(count)]
    changed = tuple(w._replace(**changes.get(w.worker, {})) for w in workers)
    return str(Report(1000, changed, **fields)).splitlines()


def test_the_manual_shows_a_real_report():
    page = (Path(__file__).parents[2] / "docs" / "monitoring.md").read_text()
    assert "\n".join([*lines({71: SLOW}), "```"]) in page


def test_only_large_jobs_are_summarized():
    assert len(lines({}, count=12)) == 13
    _, summary = lines({}, count=13)
    assert summary.startswith("all 13 workers took part in 996 to 1000 of 1000 steps")


@pytest.mark.parametrize(
    "change",
    [{"nonfinite": 1}, {"mean_delay_seconds": 0.9}, {"step_seconds": 9, "input_seconds": 3}],
)
def test_many_stragglers_do_not_hide_another_fault(change):
    found = lines({**dict.fromkeys(range(30), SLOW), 50: {"contributed": 9}, 99: change})
    assert len(found) == 10
    assert found[1].startswith("worker 50 ") and any("worker 99 " in line for line in found)
    assert found[-1].startswith("the other 92 workers took part in 600 to 1000 ")


def test_a_fault_of_all_workers_is_in_the_summary():
    change = {"step_seconds": 10, "input_seconds": 3, "nonfinite": 2}
    _, summary = lines(dict.fromkeys(range(100), change))
    assert "NaN or Inf in 2," in summary and "waited for input 30 % of the time" in summary


def test_unused_slots_and_partial_contributions():
    unused = dict.fromkeys([2, *range(20, 100)], {"contributed": 0, "late": 0})
    _, outlier, summary, slots = lines(unused, used_work=(1.0,) * 19 + (0.5,) + (0.0,) * 80)
    assert outlier.startswith("worker 19 ") and "100 % of their microbatches" in summary
    assert slots == "workers 2, 20 to 99 took part in no step"


def test_exchanges_with_the_central_model():
    workers = [Exchanges(mixed=100 + w % 3, staleness_sum=500, staleness_max=w) for w in range(50)]
    workers[7] = Exchanges(mixed=20, staleness_sum=800, staleness_max=90)
    assert str(MixingReport(0, 50, 100, workers[0], tuple(workers))).splitlines()[1:] == [
        "worker 7 at the center: 20 mixed, staleness 40.0 on average and 90 at most",
        "the other 49 workers at the center: 100 to 102 mixed, staleness 4.9 to 5.0 on average "
        "and 49 at most",
    ]
