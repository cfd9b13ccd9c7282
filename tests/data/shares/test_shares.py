"""The rules that turn speeds into shares, and the argument `worker_shares`."""

import numpy as np
import pytest

import tf_syncdist
from tf_syncdist.balancing import proportions
from tf_syncdist.data.shares import shares
from tf_syncdist.step.elastic import elastic_controller
from tf_syncdist.step.runtime.speed_meter import SpeedMeter
from tf_syncdist.strategies.replica_input.share_choice import (
    Occasion,
    ShareChoice,
    WorkerStatus,
    choose,
)
from tf_syncdist.strategies.replica_input.share_option import ShareOption


def test_shares_come_close_to_the_sum_of_the_speeds():
    generator = np.random.default_rng(0)
    for _ in range(200):
        seconds = generator.choice([1.0, 1.3, 2.0, 3.0, 7.0], generator.integers(2, 17))
        assert (
            proportions.seconds_with(proportions.by_speed(seconds), seconds) * sum(1 / seconds)
            < 1.1
        )


def test_a_worker_keeps_its_minimum():
    assert proportions.by_speed([1, 10], min_fraction=0.25) == (3, 1)
    assert proportions.by_speed([1, 10], min_fraction=0.9) == ()


@pytest.mark.parametrize(
    ("current", "epochs", "expected"),
    [
        ((), [[1.0, 1.1]], ()),
        ((), [[0.001, 0.003]], ()),
        ((), [[1, 2]], (2, 1)),
        ((), [[2, 1], [1, 2]], ()),
        ((2, 1), [[1, 2], [1, 2.2]], (2, 1)),
        ((2, 1), [[1, 2], [2, 1]], (2, 1)),
        ((2, 1), [[2, 1], [2, 1]], (1, 2)),
    ],
)
def test_shares_change_only_for_a_clear_and_lasting_gain(current, epochs, expected):
    choice = ShareChoice(current)
    for index, seconds in enumerate(epochs, 1):
        statuses = dict(enumerate(map(WorkerStatus, seconds)))
        occasion = Occasion(ends_epoch=True, follows_speeds=index == len(epochs))
        choice = choose(choice, statuses, 2, occasion)
    assert choice.shares == expected


@pytest.mark.parametrize(("steps", "expected"), [(30, ()), (300, (3, 1))])
def test_a_change_between_passes_must_pay_for_its_compilation(steps, expected):
    statuses = {0: WorkerStatus(1.0), 1: WorkerStatus(3.0, compile_seconds=60)}
    assert choose(ShareChoice(), statuses, 2, Occasion(remaining_steps=steps)).shares == expected


def test_shares_between_passes_return_to_those_that_fit_into_memory():
    statuses = {0: WorkerStatus(1.0, max_fraction=0.5), 1: WorkerStatus(3.0)}
    assert choose(ShareChoice((3, 1)), statuses, 2, Occasion(follows_speeds=False)).shares == ()


FAST, SLOW = WorkerStatus(1.0), WorkerStatus(3.0)


def test_a_returning_worker_gets_the_share_of_its_last_speed_once_it_is_awaited():
    choice = choose(ShareChoice(), {0: FAST, 1: FAST, 2: SLOW}, 3, Occasion())
    found = [choice.shares]
    for third in (None, WorkerStatus(is_awaited=False), WorkerStatus()):
        statuses = {0: FAST, 1: FAST} | ({2: third} if third else {})
        choice = choose(choice, statuses, 3, Occasion())
        found.append(choice.shares)
    assert found == [(3, 3, 1), (1, 1, 0), (1, 1, 0), (3, 3, 1)]


def test_the_shares_follow_the_speeds_while_a_worker_is_absent():
    choice = choose(ShareChoice((1, 0, 1)), {0: SLOW, 2: FAST}, 3, Occasion(min_fraction=0.2))
    assert choice.shares == (1, 0, 3)


@pytest.mark.parametrize(
    ("statuses", "steps", "expected"),
    [
        ({0: FAST, 1: WorkerStatus(3.0, refill_seconds=80), 2: FAST}, 100, ()),
        ({0: FAST, 1: WorkerStatus(3.0, refill_seconds=80), 2: FAST}, 200, (3, 1, 3)),
        ({0: FAST, 1: WorkerStatus(3.0, refill_seconds=80)}, 1, (3, 1, 0)),
    ],
)
def test_a_cache_is_filled_again_if_that_pays_or_saves_examples(statuses, steps, expected):
    assert choose(ShareChoice(), statuses, 3, Occasion(remaining_steps=steps)).shares == expected


def test_an_input_may_allow_a_change_for_a_lost_worker_only():
    occasion = Occasion(follows_speeds=False)
    assert choose(ShareChoice(), {0: FAST, 1: SLOW}, 2, occasion).shares == ()
    assert choose(ShareChoice(), {1: SLOW}, 2, occasion).shares == (0, 1)


def test_a_short_evaluation_stays_round_robin():
    assert shares.turns_by_speed([0, 1], [0.01, 0.03], batches=4) == (0, 1)
    assert shares.turns_by_speed([0, 1], [0.01, 0.03], batches=400) == (0, 0, 0, 1)
    assert shares.turns_by_speed([0, 1], [0.0, 0.03], batches=400) == (0, 1)


@pytest.mark.parametrize(("last", "expected"), [([9], 3), ([1], 1), ([1, 1], 1 / 3), ([4], 1)])
def test_the_meter_follows_a_jump_but_not_a_small_last_batch(last, expected):
    meter = SpeedMeter()
    for seconds in [3] * 9 + last:
        meter.add(seconds / 2, fraction=0.5)
    assert (meter.batch_seconds, meter.forward_seconds) == (3, pytest.approx(expected))


@pytest.mark.parametrize("workers", range(2, 17))
def test_any_number_of_equal_elastic_workers_is_balanced_without_more_passes(workers):
    passes = 2 ** (2 * workers - 1).bit_length()
    pieces = elastic_controller.SUBDIVISION * passes
    most = max(shares.pieces_by_speed(pieces, dict.fromkeys(range(workers), 1.0)).values())
    assert pieces / (most * workers) > 0.9
    assert len(elastic_controller.merged(range(most), pieces // passes)) == -(-passes // workers)


@pytest.mark.parametrize(
    ("given", "expected"),
    [([24, 16], (3, 2)), ((0.7, 0.3), (7, 3)), (np.array([1.5, 1]), (3, 2)), ([2, 2], ())],
)
def test_a_list_becomes_whole_numbers(given, expected):
    assert ShareOption.checked(given).shares == expected


@pytest.mark.parametrize("given", ["fast", [], [1, 0], [1, np.nan], ["2", "1"], 2, [1, 1e9], True])
def test_an_invalid_value_is_refused(given):
    with pytest.raises(ValueError, match="Received: worker_shares="):
        ShareOption.checked(given)


def test_the_list_must_fit_a_cluster_but_not_a_single_process():
    assert not ShareOption.checked([2, 1]).in_cluster(1)
    with pytest.raises(ValueError, match="each of the 3 workers"):
        ShareOption.checked([2, 1]).in_cluster(3)


@pytest.mark.parametrize("other", ["backup_workers", "elastic", "partial", "deterministic"])
def test_a_conflicting_option_is_refused(other):
    with pytest.raises(ValueError, match=other):
        tf_syncdist.SyncReplicasStrategy(worker_shares="auto", **{other: 1})
