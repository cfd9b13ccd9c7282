"""Results stay within their disk budget, and a dropped one is never served in part."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tf_syncdist.worker.result_file import BUDGET_VARIABLE, ResultFile, budget_bytes


@given(st.lists(st.integers(1, 120), min_size=1, max_size=20))
def test_a_result_is_intact_or_gone(sizes):
    file = ResultFile(100)
    results = [bytes([fit]) * size for fit, size in enumerate(sizes)]
    has_all = [file.add(fit, [memoryview(data)]) for fit, data in enumerate(results)]
    found = [file.read(fit, 0, 7)[0] + file.read(fit, 7, 200)[0] for fit in range(len(sizes))]
    file.close()
    assert all(data in (b"", result) for data, result in zip(found, results, strict=True))
    assert sum(map(len, found)) <= 100 and bool(found[-1]) == (sizes[-1] <= 100)
    assert all(has_all) == all(found) == (sum(sizes) <= 100)


@pytest.mark.parametrize("text", ["-1", "nan", "inf", "8G"])
def test_an_invalid_budget_is_rejected(text, monkeypatch):
    monkeypatch.setenv(BUDGET_VARIABLE, text)
    with pytest.raises(ValueError, match=f"Received: {BUDGET_VARIABLE}="):
        budget_bytes()
