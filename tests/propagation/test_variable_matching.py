"""A state transfer pairs the right variables, whichever `fit` calls either worker has skipped."""

import pytest

from tf_syncdist.propagation.variable_matching import UsedVariable, match


def variables(text):
    """Parses "a1 b2": variable a was last used in the first `fit`, and b in the second."""
    return [UsedVariable((name, "float32", ()), int(fit)) for name, fit in text.split()]


@pytest.mark.parametrize(
    ("own", "given", "positions"),
    [
        pytest.param("a1 b1", "b1 a1", [1, 0], id="another order"),
        pytest.param("a2", "a1 b1 a2", [2], id="restarted receiver"),
        pytest.param("a2", "a1 a3 a4", [1], id="restarted and lagging receiver"),
        pytest.param("a1 b1 a2", "a2", [None, None, 0], id="restarted peer"),
        pytest.param("a1", "a1 a2", [0], id="peer has built another model"),
        pytest.param("a1 b1", "a2 b2", [0, 1], id="peer has begun the next fit"),
        pytest.param("a1 a3", "a2 a3", [None, 1], id="each has dropped another model"),
        pytest.param("a2", "a1", [None], id="peer has only an older namesake"),
    ],
)
def test_variables_are_paired(own, given, positions):
    assert match(variables(own), variables(given)) == positions


def test_freed_variables_are_not_paired():
    freed = [UsedVariable(("", "uint8", (0,)), 1)]
    assert match(freed, freed) == [None]
