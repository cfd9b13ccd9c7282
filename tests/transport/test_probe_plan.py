"""Which standbys a worker probes, and how timers and traffic depend on the size of the job."""

import collections

import pytest

from tf_syncdist.control.shard_config import MAX_SHARDS, ShardConfig, min_detection_seconds
from tf_syncdist.propagation.slices import TensorSpec, plan_evenly
from tf_syncdist.transport.connection import probe_plan
from tf_syncdist.transport.connection.probe_plan import ProbeSchedule

SIZES = [3, 8, 9, 17, 64, 256, 1000]


@pytest.mark.parametrize("machines", SIZES)
def test_workers_share_the_measurement_of_all_candidates(machines: int) -> None:
    measured = [probe_plan.measured_by(worker, machines) for worker in range(machines)]
    counts = collections.Counter(standby for standbys in measured for standby in standbys)
    assert max(map(len, measured)) <= 16 and min(counts.values()) >= 3
    assert counts.keys() >= set(range(min(machines, MAX_SHARDS)))


@pytest.mark.parametrize("machines", SIZES)
def test_a_search_is_bounded_but_reaches_every_standby(machines: int) -> None:
    schedule = ProbeSchedule(machines, start=2)
    probes = [schedule.search([0], has_coordinator=False) for _ in range(machines // 16 + 4)]
    assert 1 in probes[0] and len(probes[0]) <= 8 and max(map(len, probes)) <= 32
    assert set().union(*probes) == set(range(machines))


@pytest.mark.parametrize("workers", SIZES)
def test_a_service_receives_a_bounded_rate_of_heartbeats(workers: int) -> None:
    interval = 0.3 * ShardConfig(num_workers=workers).timer_scale
    assert workers / interval <= 200.01
    assert 4 * interval <= max(3.0, min_detection_seconds(workers)) + 1e-9


@pytest.mark.parametrize("machines", [16, 17, 32, MAX_SHARDS])
def test_no_link_carries_much_more_than_in_a_ring(machines: int) -> None:
    total = 2**22
    largest = max(plan_evenly([TensorSpec("float32", (total // 4,))], machines).nbytes)
    # A machine receives its shard's part from all others, and the results of the other shards.
    received = (machines - 1) * largest + total - largest
    assert received <= 1.01 * 2 * (machines - 1) / machines * total
