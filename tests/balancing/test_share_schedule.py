"""The rule that extends the schedule of automatic shares, driven by workers with known costs."""

import numpy as np
import pytest

from tf_syncdist.balancing.proportions import fractions, holders
from tf_syncdist.balancing.share_schedule import (
    AbsenceCost,
    Load,
    ShareChange,
    ShareScheduler,
    first_step,
)


def play(seconds, steps=400, workers=4, present=None, initial=(), load=lambda worker, step: {}):
    """Returns all changes. `seconds` gets a worker, its fraction of the batch and the step."""
    scheduler, schedule, changes = ShareScheduler(workers), [], []
    for step in range(steps):
        shares = next((c.shares for c in reversed(schedule) if c.step <= step), initial)
        here = range(workers) if present is None else present(step)
        extended = scheduler.extended(schedule, first_step(step, step - 1, step + 1), here, initial)
        changes += extended[-1:] if extended is not schedule else []
        schedule = extended
        for worker in here:
            own = fractions(shares, workers)[worker]
            scheduler.add(worker, step, Load(own, seconds(worker, own, step), **load(worker, step)))
    return changes


@pytest.mark.parametrize(
    ("compile_seconds", "keeps_gradients", "schedule", "waits"),
    [
        (5.0, True, [], 10),
        (0.0, True, [], 0),
        (5.0, False, [], 0),
        (5.0, True, [ShareChange(3, (1, 1, 0)), ShareChange(9, ())], 0),
    ],
)
def test_an_absent_worker_keeps_its_share_until_compiling_pays(
    compile_seconds, keeps_gradients, schedule, waits
):
    cost = AbsenceCost(3)
    cost.record(0, compile_seconds, keeps_gradients)
    for start in (100, 200):
        assert not cost.is_worth_waiting(schedule, (), [0, 1, 2], start - 1)
        seconds = range(start, start + 20)
        assert sum(cost.is_worth_waiting(schedule, (), [0, 1], now) for now in seconds) == waits


def one_slow(worker, fraction, step):
    return fraction * (3 if worker == 3 else 1)


def equal(worker, fraction, step):
    return fraction


def test_a_slow_worker_gets_its_share_early_and_in_one_change():
    ((step, shares),) = play(one_slow)
    assert step <= 8 and shares == (3, 3, 3, 1)


@pytest.mark.parametrize("seed", range(5))
def test_noise_and_pauses_change_nothing(seed):
    random = np.random.default_rng(seed)

    def seconds(worker, fraction, step):
        return fraction * random.uniform(0.85, 1.15) + 5 * (random.random() < 0.03)

    assert not play(seconds, steps=1000)


def test_a_small_lasting_difference_counts_after_many_steps():
    ((step, shares),) = play(lambda worker, fraction, step: fraction * (1 if worker else 1.3))
    assert step > 60 and shares[0] < shares[1]


@pytest.mark.parametrize("variable", [(0.08, 0.08), (0.08, 0.16)])
def test_a_fixed_cost_does_not_make_the_shares_creep(variable):
    def seconds(worker, fraction, step):
        return (0.03, 0.06)[worker == 3] + variable[worker == 3] * fraction

    changes = play(seconds, steps=2000)
    final = fractions(changes[-1].shares, 4)
    assert len(changes) <= 2 and max(seconds(w, final[w], 0) for w in range(4)) < 0.066


def test_the_shares_follow_a_load_that_moves_and_ends():
    def seconds(worker, fraction, step):
        return (0.02 + fraction) * (3 if worker == (3, 0, None)[step // 200] else 1)

    last = {change.step // 200: change.shares for change in play(seconds, steps=600)}
    assert np.argmin(last[0]) == 3 and np.argmin(last[1]) == 0
    # A smaller gain is not worth a change.
    assert 0.02 + max(fractions(last[2], 4)) < 1.08 * 0.27


def test_an_absent_worker_is_covered_at_once_and_gets_its_compiled_share_back():
    changes = play(one_slow, present=lambda step: (0, 2, 3) if 100 <= step < 200 else range(4))
    assert changes[1:] == [(102, (3, 0, 3, 1)), (202, (3, 3, 3, 1))]


def test_an_absence_changes_the_shares_however_long_the_compilation():
    def present(step):
        return (0, 1, 2) if step in (50, 51) or step >= 100 else range(4)

    changes = play(equal, present=present, load=lambda *_: {"compile_seconds": 60})
    assert changes == [(52, (1, 1, 1, 0)), (54, ()), (102, (1, 1, 1, 0))]


@pytest.mark.parametrize(("steps", "count"), [(200, 0), (400, 1)])
def test_a_change_must_pay_for_its_compilation(steps, count):
    def load(worker, step):
        return {"compile_seconds": 60, "remaining_steps": steps - step}

    changes = play(one_slow, steps, load=load)
    # The change saves 0.45 s per step.
    assert len(changes) == count and all(130 < change.step < 160 for change in changes)


def test_a_moving_load_causes_no_costly_changes():
    def seconds(worker, fraction, step):
        return fraction * (3 if worker == step // 30 % 4 else 1)

    assert not play(seconds, steps=1000, load=lambda *_: {"compile_seconds": 60})


def test_the_shares_return_to_sizes_that_fit_into_memory():
    changes = play(one_slow, load=lambda worker, step: {"max_fraction": 0.25 * (step > 50)})
    assert [change.shares for change in changes] == [(3, 3, 3, 1), ()]


@pytest.mark.parametrize(("full", "expected"), [((0,), 0.25), ((0, 1, 2), 1 / 3)])
def test_the_excess_of_a_full_worker_goes_to_those_with_room(full, expected):
    def load(worker, step):
        return {"max_fraction": 0.25 * (worker in full and step > 50)}

    changes = play(equal, present=lambda step: range(3), load=load)
    assert len(changes) == 1 + (len(full) == 1) and holders(changes[-1].shares, 4) == (0, 1, 2)
    assert fractions(changes[-1].shares, 4)[0] == pytest.approx(expected, abs=0.002)


def test_the_shares_of_a_backup_enter_the_schedule():
    assert play(one_slow, initial=(3, 3, 3, 1)) == [(2, (3, 3, 3, 1))]


def test_the_schedule_adopts_the_shares_of_a_fit_that_divides_its_source():
    scheduler, schedule = ShareScheduler(3), [ShareChange(5, (1, 1, 0))]
    scheduler.add(0, 20, load=None)
    assert scheduler.extended(schedule, 23, (0, 1), in_use=(3, 1, 1)) is schedule
    assert scheduler.extended(schedule, 24, (0, 1), in_use=(3, 1, 0))[-1] == (24, (3, 1, 0))


@pytest.mark.parametrize(
    ("previous", "first_changeable", "expected"), [(6, 8, 9), (6, 9, 10), (3, 8, 12)]
)
def test_a_change_begins_an_update_after_one_more_round(previous, first_changeable, expected):
    assert first_step(7, previous, first_changeable) == expected
