"""Waits that overlap with the forward pass do not count as communication."""

import pytest

from tf_syncdist.step.runtime.hidden_waits import HiddenWaits


@pytest.mark.parametrize("later_wait, hidden", [(0.01, 0.02), (1.0, 0.1)])
def test_at_most_the_forward_pass_is_hidden_and_never_the_first_wait(later_wait, hidden):
    waits = HiddenWaits()
    waits.add_step(0.2, includes_forward=False)
    for seconds in (5.0, later_wait, later_wait):
        waits.add_wait(seconds)
    assert waits.take() == pytest.approx(hidden)
    assert waits.take() == 0
