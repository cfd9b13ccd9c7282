"""Which assignments of a variable keep its error buffer."""

import math

import pytest

from tf_syncdist.step.compression.assignments import AssignmentHistory


def kept(norms, period=1):
    history = AssignmentHistory()
    return [history.record(period * index, norm) for index, norm in enumerate(norms)]


def test_only_assignments_after_every_step_keep_the_error():
    assert kept([1] * 12) == [False] * 10 + [True] * 2
    assert not any(kept([1] * 30, period=2))


@pytest.mark.parametrize("explosion", [[1e9], [1e9] * 500, [math.inf], [2, 4, 8, 16, 32]])
def test_an_exploded_error_is_dropped_and_later_errors_are_kept(explosion):
    assert kept([*[1] * 20, *explosion, 1])[-2:] == [False, True]


def test_the_usual_size_follows_a_slow_drift_and_ignores_zeros():
    assert all(kept([0] * 50 + [1.01**step for step in range(1000)])[60:])


def test_errors_may_return_to_their_earlier_size():
    assert kept([1] * 20 + [1e-3] * 200 + [1])[-1]
