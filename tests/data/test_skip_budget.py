"""Skipping input reports its progress, and ends only at a limit that the user has set."""

import math

import pytest

from tf_syncdist.cluster import skip_count
from tf_syncdist.data.batches import skip_budget
from tf_syncdist.data.batches.skip_budget import SkipProgress
from tf_syncdist.data.seeking.catching_up import CatchUp


def skip(total, seconds_each, limit):
    """Returns how many elements were skipped."""
    done = []
    for element in SkipProgress(limit, lambda: len(done) * seconds_each).over(range(total)):
        done.append(element)
    return len(done)


def test_a_quick_skip_is_silent(caplog):
    assert skip(1000, 1e-3, 120) == 1000 and not caplog.messages


def test_a_long_skip_logs_its_progress_and_has_no_limit(monkeypatch, caplog):
    monkeypatch.delenv("TF_SYNCDIST_SKIP_SECONDS", raising=False)
    advances = skip_count.current().advances
    assert skip(1000, 1.0, skip_budget.limit_seconds()) == 1000
    assert len(caplog.messages) == 34 and "10 of 1000 elements" in caplog.messages[0]
    assert skip_count.current().advances == advances + 1000


@pytest.mark.parametrize(("limit", "done"), [(0, 0), (120, 121), (math.inf, 500)])
def test_a_skip_ends_at_the_limit_which_counts_from_the_first_element(limit, done):
    assert skip(500, 1.0, limit) == done


def test_a_skip_that_stands_still_is_no_progress():
    progress = SkipProgress()
    progress.record(3, 10)
    before = skip_count.current()
    progress.record(3, 10)
    assert skip_count.current() == before


@pytest.mark.parametrize("text", ["-1", "nan", "soon"])
def test_an_invalid_limit_is_refused(monkeypatch, text):
    monkeypatch.setenv("TF_SYNCDIST_SKIP_SECONDS", text)
    with pytest.raises(ValueError, match=f"Received: TF_SYNCDIST_SKIP_SECONDS='{text}'"):
        skip_budget.limit_seconds()


def test_a_rejoining_worker_reads_its_missed_batches_at_once():
    catch_up = CatchUp(lambda index: index < 5, first=2, keeps_position=True)
    assert list(map(catch_up.count_reads, range(7))) == [0, 0, 0, 0, 0, 3, 1]
