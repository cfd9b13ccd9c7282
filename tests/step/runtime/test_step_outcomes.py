"""A step that is used in some slices counts by their fraction."""

import pytest

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.step_machine import Step, Sums
from tf_syncdist.step.runtime.step_reports import StepReports


def outcome(reports, percent, contributes=True):
    sums = Sums(all_reduces=1, slices=100, used_slices=percent)
    return reports.completed(Step(contributes=contributes, sums=sums)).outcome


@pytest.mark.parametrize("percent", [0, 5, 50, 75, 97, 100])
def test_contributed_steps_add_up_to_the_used_fractions(percent):
    reports = StepReports()
    found = [outcome(reports, percent) for _ in range(100)]
    assert found.count(pb.CONTRIBUTED) == percent == 100 - found.count(pb.LATE)


def test_whole_steps_keep_their_outcomes_between_partly_used_ones():
    reports = StepReports()
    for percent in (40, 30, 90, 50):
        outcome(reports, percent)
        assert outcome(reports, 100) == pb.CONTRIBUTED
        assert outcome(reports, 0) == pb.LATE
        assert outcome(reports, 0, contributes=False) == pb.REPLAYED


def test_times_are_reported_once_and_learning_rates_with_every_step():
    reports = StepReports()
    reports.add_times(step=2.0)
    reports.mark_untypical()
    reports.record_rates(7)
    found = [reports.missed(0), reports.completed(Step(1))]
    assert [(r.step_seconds, r.is_first, r.rates) for r in found] == [(2, True, 7), (0, False, 7)]
