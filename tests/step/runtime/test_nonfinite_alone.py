"""What a worker does with values of its own that are not finite."""

import ml_dtypes
import numpy as np
import pytest

from tf_syncdist.propagation.rows import Rows
from tf_syncdist.step.runtime.step_exchanges import POLICIES, first_nonfinite
from tf_syncdist.worker import options

DTYPES = [np.float16, np.float32, np.float64, ml_dtypes.bfloat16]


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_one_value_anywhere_is_found(dtype: type, bad: float) -> None:
    finite = np.ones((300, 500), dtype)
    assert first_nonfinite({0: finite, 1: np.zeros((), dtype), 2: finite}) is None
    for place in ((0, 0), (131, 36), (299, 499)):
        spoilt = finite.copy()
        spoilt[place] = bad
        assert first_nonfinite({0: finite, 1: spoilt, 2: spoilt}) == 1
    assert first_nonfinite({4: np.array(bad, dtype)}) == 4


def test_what_is_large_is_finite() -> None:
    largest = np.finfo(np.float32).max
    assert first_nonfinite({0: np.full(10, largest, np.float32)}) is None


def test_integers_and_nothing_are_finite() -> None:
    assert first_nonfinite({0: np.array([-1, 2**62]), 1: np.empty((0, 3), np.float32)}) is None
    assert first_nonfinite({}) is None


def test_views_are_looked_at_as_they_are() -> None:
    whole = np.ones((10, 10), np.float32)
    whole[:, 3] = np.nan
    assert first_nonfinite({0: whole[:, :3]}) is None
    assert first_nonfinite({0: whole[:, ::3]}) == 0


def test_rows_of_a_table_are_looked_at() -> None:
    values = np.ones((2, 3), np.float32)
    indices = np.array([5, 1])
    assert first_nonfinite({0: Rows(indices, values)}) is None
    values[1, 2] = np.inf
    assert first_nonfinite({0: Rows(indices, values)}) == 0


@pytest.mark.parametrize("name", ["", "skip", None, True])
def test_an_unknown_policy_is_refused(name: object) -> None:
    with pytest.raises(ValueError, match=r"must be one of \('pass', 'drop', 'error'\)"):
        options.check_choice("nonfinite", name, POLICIES)
