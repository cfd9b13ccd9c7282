"""A state transfer pairs the right variables, whichever `fit` calls either worker has skipped."""

import pytest

from tf_syncdist.errors import ModelMismatchError
from tf_syncdist.transport.session.variable_matching import UsedVariable, match


def variables(text):
    """Parses "a1 b2": variable a was last used in the first `fit`, and b in the second."""
    return [UsedVariable((name, "float32", ()), int(fit)) for name, fit in text.split()]


@pytest.mark.parametrize(
    ("own", "given", "positions", "skipped"),
    [
        pytest.param("a1 a1 b1", "b1 a1 a1", [1, 2, 0], "", id="namesakes in one fit"),
        pytest.param("a2", "a1 b1 a2", [2], "ab", id="restarted receiver"),
        pytest.param("a2", "a1 a3 a4", [1], "a", id="restarted and lagging receiver"),
        pytest.param("a1 b1 a2", "a2", [None, None, 0], "", id="restarted peer"),
        pytest.param("a1", "a1 a2", [0], "", id="peer has built another model"),
        pytest.param("a1 a1", "a2 a2", [0, 1], "", id="peer has begun the next fit"),
        pytest.param("a3 a2", "a1 a2", [0, 1], "", id="receiver has begun the next fit"),
        pytest.param("a1 a3", "a2", [None, 0], "", id="restarted peer before the next fit"),
    ],
)
def test_variables_are_paired(own, given, positions, skipped):
    matching = match(variables(own), variables(given))
    assert matching.positions == positions
    assert "".join(name for name, _, _ in matching.skipped) == skipped


@pytest.mark.parametrize(("own", "given"), [("a1 b1", "b1"), ("a1 b2", "b3"), ("a2 a2", "a2")])
def test_a_worker_cannot_keep_a_variable_that_may_be_stale(own, given):
    with pytest.raises(ModelMismatchError, match="lacks the variable a"):
        match(variables(own), variables(given))
