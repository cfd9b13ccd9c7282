"""Each update of a default job contains each example once, whichever workers fail."""

import pytest

from tf_syncdist.aggregation.rounds.round_state import RoundState

from . import repeats


@pytest.mark.parametrize("seed", range(4))
def test_each_update_contains_each_example_once(seed):
    assert not repeats.run(seed).wrong


@pytest.mark.parametrize("seed", [59, 188, 352, 423, 446])
def test_a_worker_that_has_seen_other_attempts_behind_a_partition_rejoins(seed):
    assert not repeats.run(seed).wrong


def test_an_incomplete_update_is_detected(monkeypatch):
    monkeypatch.setattr(RoundState, "_missing_shares", lambda *_: set())
    assert any("for each example" in repeats.run(seed).wrong for seed in range(8))
