"""A step that is used in some slices counts by their fraction."""

import pytest

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.step_outcomes import StepEnd, StepOutcomes


@pytest.mark.parametrize("fraction", [0.0, 0.05, 0.5, 0.75, 0.97, 1.0])
def test_contributed_steps_add_up_to_the_used_fractions(fraction):
    outcomes = StepOutcomes()
    found = [outcomes.next(StepEnd(1, False, fraction, False)) for _ in range(100)]
    assert found.count(pb.CONTRIBUTED) == round(100 * fraction) == 100 - found.count(pb.LATE)


def test_whole_steps_keep_their_outcomes_between_partly_used_ones():
    outcomes = StepOutcomes()
    for fraction in (0.4, 0.3, 0.9, 0.5):
        outcomes.next(StepEnd(1, False, fraction, False))
        assert outcomes.next(StepEnd(1, False, 1.0, False)) == pb.CONTRIBUTED
        assert outcomes.next(StepEnd(1, False, 0.0, False)) == pb.LATE
        assert outcomes.next(StepEnd(1, True, 0.0, False)) == pb.REPLAYED
