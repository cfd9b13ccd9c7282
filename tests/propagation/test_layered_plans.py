"""The buckets and slices of the layered schedule."""

import random

import pytest

from tf_syncdist.propagation.layer_groups import layer_groups
from tf_syncdist.propagation.link_speed import UNMEASURED
from tf_syncdist.propagation.policies import FifoPropagation, NetworkPropagation, cutter
from tf_syncdist.propagation.queue import IN_ORDER
from tf_syncdist.propagation.slices import TensorSpec, without

MIB = 2**20


def cut_for(shards, defers=True):
    return cutter(NetworkPropagation(defers), None, lambda: shards, shards, is_even=True)


def random_specs(dice):
    specs = [TensorSpec("float32", (MIB,))]
    for _ in range(dice.randint(0, 60)):
        dtype = dice.choice(["float32", "float32", "float32", "float64"])
        shape = (dice.choice([0, 1, 64, 700]), dice.choice([1, 64, 3000]))
        specs.append(TensorSpec(dtype, shape, by_rows=all(shape) and dice.random() < 0.05))
    dice.shuffle(specs)
    return specs


def layout(plan):
    return sorted(part._replace(priority=0) for part in plan.slices)


def test_a_small_model_is_one_group():
    assert layer_groups([UNMEASURED.undivided_bytes // 2] * 2) == [range(2)]
    assert layer_groups([]) == []


def test_small_layers_do_not_wait_for_a_large_one():
    kernels_and_biases = [40_000, 100, 40_000, 100, 8 * MIB, 2000, 20_000, 40]
    assert layer_groups(kernels_and_biases)[0] == range(4)


@pytest.mark.parametrize("count", [30, 3000])
def test_the_first_group_is_small_and_the_number_is_bounded(count):
    groups = layer_groups([24 * MIB // count] * count)
    assert [index for group in groups for index in group] == list(range(count))
    assert 10 <= len(groups) <= 16
    assert 2 * len(groups[0]) <= len(groups[5])


@pytest.mark.parametrize("seed", range(40))
def test_workers_with_other_priorities_send_the_same_slices(seed):
    dice = random.Random(seed)
    specs, shards = random_specs(dice), dice.choice([1, 2, 3, 8, 64])
    priorities = dice.sample(range(len(specs)), len(specs))
    in_order, prioritized = cut_for(shards)(specs), cut_for(shards)(specs, priorities)
    assert layout(in_order) == layout(prioritized)
    assert {part.priority for part in in_order.slices} == {IN_ORDER}
    firsts = [min(priorities[t] for t in bucket.tensors) for bucket in prioritized.buckets]
    assert firsts == sorted(firsts, reverse=True)

    plans = [prioritized]
    if shards > 1:
        plans.append(moved := without(prioritized, {1}))
        assert layout(moved) == layout(without(in_order, {1})) and not moved.num_slices[1]
        # The traced step addresses its buckets by number.
        assert [b.tensors for b in moved.buckets] == [b.tensors for b in prioritized.buckets]
    for plan in plans:
        covered = [0] * len(specs)
        for tensor, start, stop in (span for part in plan.slices for span in part.spans):
            assert start == covered[tensor]
            covered[tensor] = stop
        assert covered == [spec.elements for spec in specs]


@pytest.mark.parametrize("megabytes", [3, 25, 100])
@pytest.mark.parametrize("shards", [2, 4])
def test_shards_get_equal_parts_in_a_bounded_number_of_slices(megabytes, shards):
    plan = cut_for(shards)([TensorSpec("float32", (megabytes * MIB // 400,))] * 100)
    assert len(plan.buckets) >= 10 and len(plan.slices) <= 16 * shards
    assert max(plan.nbytes) < 1.2 * min(plan.nbytes)


def test_the_other_schedule_and_small_all_reduces_are_those_of_fifo():
    fifo = cutter(FifoPropagation(), None, lambda: 2, 2, is_even=True)
    large, small = ([TensorSpec("float32", (n,))] * 10 for n in (MIB, 1000))
    assert cut_for(2, defers=False)(large, layered=False) == fifo(large)
    assert cut_for(2, defers=False)(small) == fifo(small)
