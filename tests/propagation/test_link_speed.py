"""The measured link decides how finely gradients and compiled steps are divided."""

import pytest

from tf_syncdist.propagation import PriorityPropagation
from tf_syncdist.propagation.link_speed import UNMEASURED, LinkSpeed, seconds_per_byte
from tf_syncdist.propagation.policies import NetworkPropagation, cutter
from tf_syncdist.propagation.slices import TensorSpec, without
from tf_syncdist.transport.connection.probe_plan import timed_links

MB = 10**6


def link(mbps):
    return LinkSpeed(mbps * MB / 8)


CPU_BOUND = LinkSpeed.rounded(seconds_per_byte(to_peer=6e-9, within_host=5e-9))


def cut(policy, speed, shards=4):
    return cutter(policy, None, lambda: shards, shards, is_even=True, link=lambda: speed)


def test_a_link_is_slow_only_if_it_is_slower_than_the_host_itself():
    assert seconds_per_byte(to_peer=8e-9, within_host=2e-9) == 8e-9
    assert seconds_per_byte(to_peer=8e-9, within_host=7e-9) == seconds_per_byte(0.0, 0.0) > 0


def test_a_link_that_the_cpus_limit_is_as_fast_as_their_threads():
    assert seconds_per_byte(6e-9, 5e-9, threads=4) == seconds_per_byte(6e-9, 5e-9) / 4
    assert seconds_per_byte(4e-10, 4e-10, threads=2) == 2e-10
    assert seconds_per_byte(8e-9, 2e-9, threads=4) == 8e-9


@pytest.mark.parametrize(
    ("speed", "nbytes", "on_cpu", "on_gpu"),
    [
        (CPU_BOUND, 5 * MB, False, False),
        (CPU_BOUND, 100 * MB, False, True),
        (link(1000), 1 * MB, False, False),
        (link(1000), 2.2 * MB, False, True),
        (link(300), 5 * MB, True, True),
        (link(20), 0.2 * MB, True, True),
        (link(20), 0.01 * MB, False, False),
        (UNMEASURED, 1 * MB, False, False),
        (UNMEASURED, 5 * MB, True, True),
    ],
)
def test_xla_gets_segments_where_overlap_pays(speed, nbytes, on_cpu, on_gpu):
    assert [speed.needs_segments(nbytes, gpu) for gpu in (False, True)] == [on_cpu, on_gpu]


def test_small_gradients_are_layered_and_spread_only_on_a_slow_link():
    specs, policy = [TensorSpec("float32", (10_000,))] * 6, NetworkPropagation(defers=True)
    for speed in (UNMEASURED, CPU_BOUND, link(300)):
        assert len(cut(policy, speed)(specs).buckets) == 1
    assert cut(policy, CPU_BOUND)(specs).num_slices == (1, 0, 0, 0)
    layered, large = (cut(policy, link(20))(specs, layered=one) for one in (True, False))
    assert len(layered.buckets) == 6 and large.num_slices == (1, 1, 1, 1)
    assert without(large, [1]).num_slices == (1, 0, 1, 1)
    moved = without(layered, [1])
    assert [b.tensors for b in moved.buckets] == [b.tensors for b in layered.buckets]


@pytest.mark.parametrize(
    ("policy", "speed", "elements"),
    [
        (PriorityPropagation(), UNMEASURED, 50_000),
        (PriorityPropagation(), link(100), 50_000),
        (PriorityPropagation(), link(800), 100_000),
        (PriorityPropagation(), CPU_BOUND, 2**17),
        (PriorityPropagation(credit_bytes=1), CPU_BOUND, 50_000),
        (PriorityPropagation(slice_elements=50_000), CPU_BOUND, 50_000),
    ],
)
def test_priority_slices_grow_with_the_link_unless_their_size_is_given(policy, speed, elements):
    plan = cut(policy, speed)([TensorSpec("float32", (MB,))])
    assert max(part.elements for part in plan.slices) == elements


@pytest.mark.parametrize("count", range(1, 8))
def test_every_host_is_timed_and_none_answers_two_probes(count):
    hosts = list(range(0, 3 * count, 3))
    pairs = timed_links(hosts)
    assert {host for pair in pairs for host in pair} == (set(hosts) if count > 1 else set())
    assert len({target for _, target in pairs}) == len(pairs)
    assert all(source != target for source, target in pairs)
