"""Which worker computes which pieces of a batch, decided by each of them alone."""

import random

import numpy as np
import pytest

from tf_syncdist.data.shares.shares import pieces_by_speed
from tf_syncdist.step.elastic.elastic_controller import Pieces

WORKERS, PIECES = 4, 16


def exchange(workers: dict[int, Pieces], seconds: dict[int, float], scale: float = 1.0) -> None:
    """Lets workers compute their pieces, and tells all of them what has come of it."""
    given = [p.encode_progress(p.mine, len(p.mine) * seconds[w]) for w, p in workers.items()]
    factors = {p.apply_progress(sum(given) * scale) for p in workers.values()}
    assert len(factors) == 1
    assert factors <= {0.0, 1 / scale}


def test_shares_follow_speed() -> None:
    assert pieces_by_speed(12, {0: 1.0, 1: 1.0, 3: 2.0}) == {0: 5, 1: 5, 3: 2}
    # Nobody waits for one that takes longer for a piece than the others for all.
    assert pieces_by_speed(4, {0: 1.0, 1: 9.0}) == {0: 4, 1: 0}
    # Who is new is taken for one of the slower half.
    assert pieces_by_speed(6, {0: 1.0, 1: 1.0, 2: 0.0}) == {0: 2, 1: 2, 2: 2}
    assert pieces_by_speed(4, {}) == {}


def test_every_piece_is_in_an_update_once_whoever_comes_and_goes() -> None:
    dice = random.Random(1)
    workers = {0: Pieces(0, WORKERS, PIECES)}
    seconds = {w: dice.uniform(0.5, 2.0) for w in range(WORKERS)}
    exchanges = []
    for run in range(200):
        if dice.random() < 0.2:
            new = dice.randrange(WORKERS)
            workers[new] = Pieces(new, WORKERS, PIECES)
        done: list[int] = []
        for pieces in workers.values():
            pieces.begin(run)
        count = 0
        while next(iter(workers.values())).missing:
            if dice.random() < 0.1 and len(workers) > 1:
                del workers[dice.choice(list(workers))]
            done += [piece for pieces in workers.values() for piece in pieces.mine]
            exchange(workers, seconds, scale=WORKERS / len(workers))
            count += 1
        assert sorted(done) == list(range(PIECES))
        exchanges.append(count)
    assert exchanges[0] == 2
    assert np.median(exchanges) == 1


def test_gradients_do_not_count_that_are_there_twice_or_in_parts() -> None:
    first, second = (Pieces(w, 2, 4) for w in range(2))
    for pieces in (first, second):
        pieces.begin(0)
    both = first.encode_progress([0, 1], 1.0) + second.encode_progress([1, 2], 1.0)
    assert first.apply_progress(both) == 0
    assert first.missing
    good = first.encode_progress([0, 1], 1.0) + second.encode_progress([2, 3], 1.0)
    assert first.apply_progress(good, is_even=False) == 0
    assert first.apply_progress(good) == 1
    assert not first.missing


@pytest.mark.parametrize(("waits_every", "share"), [(1, 8), (5, 12)])
def test_shares_are_equal_where_the_input_sets_the_pace(waits_every: int, share: int) -> None:
    """To wait now and then, as where an epoch begins, does not count."""
    first, second = workers = [Pieces(w, 2, PIECES) for w in range(2)]
    for run in range(20):
        for pieces in workers:
            pieces.begin(run)
        while first.missing:
            waited = 9.0 * (run % waits_every == 0)
            both = first.encode_progress(first.mine, len(first.mine), waited)
            both += second.encode_progress(second.mine, 3.0 * len(second.mine))
            assert first.apply_progress(both) == second.apply_progress(both)
    first.begin(20)
    assert len(first.mine) == share


def test_who_was_too_slow_for_any_piece_is_tried_again() -> None:
    updates = 1000
    workers = {w: Pieces(w, 2, 4) for w in range(2)}
    seconds = {0: 1.0, 1: 50.0}
    computed = []
    for run in range(updates):
        for pieces in workers.values():
            pieces.begin(run)
        while workers[0].missing:
            computed.append(len(workers[1].mine))
            exchange(workers, seconds)
        seconds[1] = 1.0 if run > updates // 2 else 50.0
    assert computed[5:10] == [0] * 5
    assert computed[-1] == 2


def test_pieces_without_examples_say_nothing_of_a_workers_speed() -> None:
    worker = Pieces(0, 1, 4)
    worker.filled = 2
    assert [worker.encode_progress(range(4), 4.0)[1] for _ in range(3)] == [0.0, 0.0, 2.0]
    assert worker.encode_progress([2, 3], 9.0)[1] == 2.0


def share_out(workers: dict[int, Pieces], run: int, seconds: dict[int, float]) -> list[tuple]:
    """Does a run; returns the pieces that each worker had at its beginning."""
    for pieces in workers.values():
        pieces.begin(run)
    first = [pieces.mine for pieces in workers.values()]
    while workers[0].missing:
        exchange(workers, seconds)
    return first


def test_a_step_in_which_a_worker_compiles_costs_it_no_pieces() -> None:
    workers = {w: Pieces(w, 2, 4) for w in range(2)}
    for run in range(12):
        first = share_out(workers, run, {0: 1.0, 1: 400.0 if run in (0, 6) else 1.0})
        assert not run or first == [(0, 1), (2, 3)]


def test_only_pieces_with_examples_are_shared_out_evenly() -> None:
    workers = {w: Pieces(w, 2, 8) for w in range(2)}
    for run in range(3):
        for pieces in workers.values():
            pieces.filled = 2
        first = share_out(workers, run, {0: 1.0, 1: 1.0})
    assert first == [(0,), (1, 2, 3, 4, 5, 6, 7)]
    assert [pieces.expected for pieces in workers.values()] == [(0, 1, 2), (1, 2, 2)]
