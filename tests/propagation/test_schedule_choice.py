"""The coordinator's choice between large buckets and layers, on modeled jobs."""

import random

import pytest

from tf_syncdist.propagation.schedule_choice import ScheduleChange, ScheduleChooser, StepCost

EXTRA_SLICES = 20


def run(
    steps, transfer, compute=0.3, copying=0.0, overhead=0.01, noise=0.0, straggle=0.0, warm_up=()
):
    """Returns whether each step was layered, for a link that needs `transfer(step)` seconds.

    `warm_up` holds the durations of the first layered steps.
    """
    warm_up = iter(warm_up)
    chooser, history = ScheduleChooser(), [ScheduleChange(0, False)]
    dice, layered = random.Random(0), []
    for step in range(steps):
        changes = chooser.changes(history[-1], step + 2)
        assert all(change.step >= step + 2 for change in changes)
        history += changes
        is_layered = next(c.is_layered for c in reversed(history) if c.step <= step)
        layered.append(is_layered)
        wait = copying + (max(0.0, transfer(step) - compute) if is_layered else transfer(step))
        seconds = (compute + overhead * is_layered) * (1 + noise * dice.uniform(-1, 1)) + wait
        if is_layered:
            seconds = next(warm_up, seconds)
        for extra_wait in (straggle, 0.0):
            cost = StepCost(seconds + straggle, wait + extra_wait, EXTRA_SLICES)
            chooser.add(step, is_layered, cost, num_workers=2)
    return layered


def test_a_fast_link_keeps_large_buckets_even_with_a_straggler():
    assert not any(run(500, lambda _: 0.005, straggle=1.0))


@pytest.mark.parametrize("ratio", [0.3, 0.85, 3])
@pytest.mark.parametrize("noise", [0.0, 0.1])
def test_a_slow_link_gets_layers_within_five_steps_and_rare_probes(ratio, noise):
    layered = run(2000, lambda _: 0.3 * ratio, noise=noise)
    assert all(layered[5:30])
    assert sum(layered) > 0.98 * len(layered)


def test_a_wait_that_is_cpu_time_costs_only_a_few_trials():
    layered = run(5000, lambda _: 0.0, compute=0.03, copying=0.025, overhead=0.02)
    assert 0 < sum(layered) < 0.02 * len(layered)


@pytest.mark.parametrize(
    "warm_up",
    [
        # Measured with MobileNet on two hosts, where large buckets took 0.55 s.
        (0.327, 0.628, 0.711, 0.506, 0.826),
        (0.397, 0.783, 0.333, 0.716, 1.383),
        (0.381, 0.657, 0.679, 0.709, 0.872),
        # Synthetic: twice as many slow steps.
        (1.0,) * 10,
    ],
)
def test_slow_first_steps_do_not_end_the_trial_on_a_slow_link(warm_up):
    assert all(run(35, lambda _: 0.25, warm_up=warm_up)[5:])


def test_a_long_wait_that_is_cpu_time_ends_the_trial_too():
    layered = run(5000, lambda _: 0.0, copying=0.25, overhead=0.05)
    assert not any(layered[25:75])
    assert 0 < sum(layered) < 0.03 * len(layered)


def test_a_link_that_slows_down_is_noticed_after_an_unsuccessful_trial():
    layered = run(60, lambda step: 0.3 * (step >= 30), copying=0.04)
    assert any(layered[:15]) and not any(layered[20:30]) and all(layered[34:])


def test_a_link_that_recovers_gets_large_buckets_again():
    layered = run(400, lambda step: 0.25 * (step < 100))
    assert sum(layered[:100]) > 90 and not any(layered[300:])


def test_reports_of_some_workers_are_enough():
    chooser = ScheduleChooser()
    for step in range(3):
        chooser.add(step, False, StepCost(1.0, 0.5, EXTRA_SLICES), num_workers=4)
    assert chooser.changes(ScheduleChange(0, False), 5) == [ScheduleChange(5, True)]
