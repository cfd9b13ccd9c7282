"""Skipping input reports its progress, and ends in time."""

import math

import pytest

from tf_syncdist.data.seeking import skip_budget
from tf_syncdist.data.seeking.catching_up import CatchUp
from tf_syncdist.data.seeking.skip_budget import SkipBudget, SkipChunks


def skip(total, seconds_each, limit, **options):
    """Returns whether all elements were skipped, the time, the messages and the chunks."""
    now, messages, sizes = 0.0, [], []
    budget = SkipBudget(limit, lambda: now, messages.append, **options)
    chunks = SkipChunks(budget, total)
    while size := chunks.next_size():
        now += size * seconds_each
        sizes.append(size)
    assert budget.is_spent == (sum(sizes) < total)
    return sum(sizes) == total, now, messages, sizes


def test_a_quick_skip_is_silent_and_rarely_measured():
    is_exact, _, messages, sizes = skip(10**6, 1e-6, 120)
    assert is_exact and not messages and len(sizes) < 50


def test_a_long_skip_logs_its_progress():
    is_exact, _, messages, _ = skip(1000, 1.0, math.inf)
    assert is_exact and len(messages) == 33
    assert "10 of 1000 elements, about 990 s left" in messages[0]


@pytest.mark.parametrize(
    ("total", "is_steady", "seconds"), [(200, True, 120), (10**5, True, 10), (10**5, False, 120)]
)
def test_a_skip_ends_at_the_limit_or_once_it_is_hopeless(total, is_steady, seconds):
    assert skip(total, 1.0, 120, is_steady=is_steady)[:2] == (False, seconds)


@pytest.mark.parametrize("text", ["-1", "nan", "soon"])
def test_an_invalid_limit_is_refused(monkeypatch, text):
    monkeypatch.setenv("TF_SYNCDIST_SKIP_SECONDS", text)
    with pytest.raises(ValueError, match=f"Received: TF_SYNCDIST_SKIP_SECONDS='{text}'"):
        skip_budget.limit_seconds()


def test_a_rejoining_worker_reads_its_missed_batches_at_once():
    catch_up = CatchUp(lambda index: index < 5, first=2, keeps_position=True)
    assert list(map(catch_up.count_reads, range(7))) == [0, 0, 0, 0, 0, 3, 1]
