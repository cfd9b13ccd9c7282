"""Each update of a default job contains each example once, whichever workers fail."""

import pytest

from tf_syncdist.aggregation.rounds.round_state import RoundState
from tf_syncdist.propagation.schedule_choice import ScheduleChooser

from . import repeats
from .layered import alternate


@pytest.mark.parametrize("seed", range(4))
def test_each_update_contains_each_example_once(seed):
    assert not repeats.run(seed).wrong


@pytest.mark.parametrize("seed", [59, 188, 352, 423, 446])
def test_a_worker_that_has_seen_other_attempts_behind_a_partition_rejoins(seed):
    assert not repeats.run(seed).wrong


def test_a_partly_updated_state_is_not_sent(monkeypatch):
    monkeypatch.setattr(ScheduleChooser, "changes", alternate)
    assert "MissingExamplesError" in repeats.with_faults(232).run().wrong


def test_an_incomplete_update_is_detected(monkeypatch):
    monkeypatch.setattr(RoundState, "_missing_shares", lambda *_: set())
    assert any("for each example" in repeats.run(seed).wrong for seed in range(8))
