"""Results stay within their disk budget, and a dropped one is never served in part."""

import threading
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tf_syncdist.worker import result_file
from tf_syncdist.worker.result_file import BUDGET_VARIABLE, ResultFile, budget_bytes


@given(st.lists(st.integers(1, 120), min_size=1, max_size=20))
def test_a_result_is_intact_or_gone(sizes):
    losses = []
    file = ResultFile(100, losses.append)
    results = [bytes([fit]) * size for fit, size in enumerate(sizes)]
    for fit, data in enumerate(results):
        file.add(fit, [memoryview(data)])
    found = [file.read(fit, 0, 7)[0] + file.read(fit, 7, 200)[0] for fit in range(len(sizes))]
    file.close()
    assert all(data in (b"", result) for data, result in zip(found, results, strict=True))
    assert sum(map(len, found)) <= 100 and bool(found[-1]) == (sizes[-1] <= 100)
    assert (not losses) == all(found) == (sum(sizes) <= 100)


def test_a_large_result_is_pending_until_it_is_written_as_it_was():
    file, data = ResultFile(2**30, pytest.fail), bytearray(b"a" * 2**24)
    for fit, letter in enumerate(b"bc"):
        file.add(fit, [memoryview(data)])
        data[-1] = letter
    deadline = time.monotonic() + 60
    while file.is_pending(1):
        assert time.monotonic() < deadline
        time.sleep(0.001)
    assert [file.read(fit, 2**24 - 2, 9) for fit in (0, 1)] == [(b"aa", 2**24), (b"ab", 2**24)]
    file.close()


def test_a_disk_that_hangs_blocks_neither_the_next_fit_nor_the_exit(monkeypatch):
    responds, losses, usage = threading.Event(), [], result_file.shutil.disk_usage
    monkeypatch.setattr(result_file.shutil, "disk_usage", lambda p: responds.wait(60) and usage(p))
    monkeypatch.setattr(result_file, "_WRITE_SECONDS", 0.01)
    file = ResultFile(2**30, losses.append)
    for fit in (0, 1):
        file.add(fit, [memoryview(bytes(2**24))])
    file.close()
    assert file.is_pending(0) and not file.is_pending(1)
    assert losses == ["a write to a temporary file has taken over 0.01 s"]
    monkeypatch.setattr(result_file, "_WRITE_SECONDS", 60.0)
    responds.set()
    file.close()


@pytest.mark.parametrize("text", ["-1", "nan", "inf", "8G"])
def test_an_invalid_budget_is_rejected(text, monkeypatch):
    monkeypatch.setenv(BUDGET_VARIABLE, text)
    with pytest.raises(ValueError, match=f"Received: {BUDGET_VARIABLE}="):
        budget_bytes()
