"""How an aggregator measures its delay, and when workers find it late."""

import pytest

from tf_syncdist.control.late_aggregators import DelayMeter, LateAggregators

from .. import hosts  # noqa: F401 - makes `benchmarks` importable

from benchmarks.stragglers.hosts import trials  # isort: skip

PUNCTUAL = {0: 0.001, 1: 0.001, 2: 0.002, 3: 0.001}


def delays(runs_at, seconds=40.0, is_own_work=False):
    """Returns a meter's readings; `runs_at(t)` is when the process can first run from time t on."""
    meter, cpu_seconds, readings = DelayMeter(0.0, 0.0), 0.0, []
    while meter.due_at < seconds:
        now = runs_at(meter.due_at)
        cpu_seconds += is_own_work * (now - meter.due_at)
        meter.on_tick(now, cpu_seconds)
        readings.append(meter.delay_seconds)
    return readings


def quota(period, paused):
    return lambda t: max(t, t // period * period + paused)


@pytest.mark.parametrize(("period", "paused"), [(0.1, 0.08), (0.2, 0.16), (0.5, 0.4), (3.0, 1.0)])
def test_periodic_pauses_show_whatever_their_period(period, paused):
    readings = delays(quota(period, paused))
    assert 0.02 < min(readings[len(readings) // 2 :]) <= max(readings) <= paused


@pytest.mark.parametrize("seconds", [0.5, 3.0, 20.0])
def test_a_single_stall_does_not_show(seconds):
    assert not any(delays(lambda t: 15 + seconds if 15 <= t < 15 + seconds else t, 60))


def test_a_short_burst_of_pauses_does_not_show():
    assert not any(delays(lambda t: quota(0.5, 0.4)(t) if 15 <= t < 18.5 else t))


def test_the_aggregators_own_work_is_no_delay():
    assert max(delays(quota(0.5, 0.4), is_own_work=True)) < 1e-9


@pytest.mark.parametrize(
    ("changed", "round_seconds", "late"),
    [
        ({}, 0.1, set()),
        ({3: 0.2}, 0.1, {3}),
        ({0: 0.2, 3: 0.3}, 0.1, {0, 3}),
        # The delay is short, negligible beside a round, or common to most hosts.
        ({3: 0.015}, 0.01, set()),
        ({3: 0.2}, 10.0, set()),
        ({1: 0.1, 2: 0.15, 3: 0.2}, 0.1, set()),
    ],
)
def test_an_aggregator_is_late_if_it_stands_out_and_costs_time(changed, round_seconds, late):
    found = LateAggregators(0.0)
    found.update(PUNCTUAL | changed, round_seconds, 1.0)
    assert found.standbys == late


def changes(delay_at, seconds):
    """Returns the times at which the verdict on standby 3 changes."""
    found, times = LateAggregators(0.0), []
    for now in range(seconds):
        before = found.standbys
        found.update(PUNCTUAL | {3: delay_at(now)}, 0.1, now)
        times += [now] * (found.standbys != before)
    return times


def test_a_host_is_readmitted_after_a_punctual_half_minute():
    assert changes(lambda now: 0.2 if 10 <= now <= 20 else 0.001, 200) == [10, 50]


def test_a_delay_around_the_limit_does_not_flap():
    assert changes(lambda now: 0.025 if now // 100 % 2 else 0.015, 1000) == [100]


def test_a_host_that_relapses_stays_excluded():
    assert changes(lambda now: 0.2 if now % 100 < 10 else 0.001, 5000) == [0, 39, 100, 169, 200]


def test_hosts_that_are_late_in_turn_leave_half_of_them_aggregating():
    found = LateAggregators(0.0)
    for standby in range(4):
        found.update(PUNCTUAL | {standby: 0.2}, 0.1, standby)
    assert found.standbys == {0, 1}


def test_a_host_that_does_not_answer_keeps_its_status():
    found = LateAggregators(0.0, late=[3])
    found.update({0: 0.001, 1: 0.001, 2: 0.001}, 0.1, 100.0)
    assert found.standbys == {3}


def exclusions_with_random_pauses(seed):
    pauses = trials.pauses("pausing_hosts", seed, 300)
    meters = {host: DelayMeter(0.0, 0.0) for host in range(trials.WORKERS)}
    own = {host: [pause for pause in pauses if pause.host == host] for host in meters}
    found, count = LateAggregators(0.0), 0
    for now in range(300):
        before = found.standbys
        for host, meter in meters.items():
            while (due := meter.due_at) < now:
                meter.on_tick(next((p.end for p in own[host] if p.start <= due < p.end), due), 0.0)
        recent = {host: meter.delay_seconds for host, meter in meters.items()}
        found.update(recent, 0.1, now, [meter.mean_seconds for meter in meters.values()])
        count += len(found.standbys - before)
    return count


def test_hosts_that_all_pause_at_random_are_excluded_about_once_an_hour():
    # By chance, one host sometimes does pause three times as often as the others.
    assert sum(map(exclusions_with_random_pauses, range(12))) <= 1
