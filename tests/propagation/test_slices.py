"""Cutting tensors into slices and spreading them over shards."""

import random
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tf_syncdist.propagation import slices
from tf_syncdist.propagation.link_speed import SLOWEST
from tf_syncdist.propagation.slices import (
    ExchangePlan,
    Slice,
    Span,
    TensorSpec,
    fitting_bucket_bytes,
    layout_of,
    plan,
    plan_evenly,
    whole_tensors,
    without,
)
from tf_syncdist.transport.wire.packing import copy_in

DTYPES = ["float32", "float64", "int32", "int64"]


def random_specs(rng: random.Random) -> list[TensorSpec]:
    """A model of up to 12 tensors of 0 to 4 dimensions; some are scalars, some are empty."""
    dtypes = rng.sample(DTYPES, rng.randint(1, 4))
    return [
        TensorSpec(
            rng.choice(dtypes), tuple(rng.choice([0, 1, 2, 3, 9]) for _ in range(rng.randint(0, 4)))
        )
        for _ in range(rng.randint(0, 12))
    ]


def covered(way: ExchangePlan, specs: list[TensorSpec]) -> list[np.ndarray]:
    """Returns, for every element, how often it is in a slice."""
    counts = [np.zeros(s.elements, int) for s in specs]
    for part in way.slices:
        for tensor, start, stop in part.spans:
            assert 0 <= start < stop <= specs[tensor].elements
            counts[tensor][start:stop] += 1
    return counts


@pytest.mark.parametrize("seed", range(100))
def test_random_plans(seed: int) -> None:
    """Each element is in one slice; slices are bounded, of one dtype, and balanced over shards."""
    rng = random.Random(seed)
    specs, shards = random_specs(rng), rng.randint(1, 5)
    limit = rng.choice([8, 12, 40, 100, 1000, 10**6])
    way = plan(specs, limit, shards)
    assert all((c == 1).all() for c in covered(way, specs))
    size_of = {d: np.dtype(d).itemsize for d in DTYPES}
    loads = [0] * shards
    indices: list[list[int]] = [[] for _ in range(shards)]
    for part in way.slices:
        size = part.elements * size_of[part.dtype]
        assert size == part.nbytes
        assert 0 < size <= limit
        assert part.elements == sum(stop - start for _, start, stop in part.spans)
        assert {specs[p.tensor].dtype for p in part.spans} == {part.dtype}
        # In one buffer of the shard, slices lie one after the other.
        assert loads[part.shard] <= part.offset < loads[part.shard] + 64
        assert part.offset % 64 == 0
        loads[part.shard] = part.offset + size
        indices[part.shard].append(part.index)
    assert indices == [list(range(n)) for n in way.num_slices]
    assert all(load <= n < load + 64 for load, n in zip(loads, way.nbytes, strict=True))
    assert max(way.nbytes) - min(way.nbytes) <= limit + 64
    assert plan(specs, limit, shards) == way
    # Every tensor is in one bucket, the last ones first, and small ones share one.
    sent = [t for bucket in way.buckets for t in bucket.tensors]
    assert sorted(sent) == list(range(len(specs)))
    for dtype in DTYPES:
        mine = [b.tensors for b in way.buckets if specs[b.tensors[0]].dtype == dtype]
        assert [t for tensors in mine for t in tensors] == [
            t for t in reversed(range(len(specs))) if specs[t].dtype == dtype
        ]
        full = [sum(specs[t].elements for t in tensors) * size_of[dtype] for tensors in mine]
        assert all(n >= limit for n in full[:-1])
        for tensors in mine:
            assert sum(specs[t].elements for t in tensors[:-1]) * size_of[dtype] < limit
    # No more slices than needed, all of about the same size.
    for bucket in way.buckets:
        elements = [s.elements for s in bucket.slices]
        most = limit // size_of[specs[bucket.tensors[0]].dtype]
        assert len(elements) == -(-sum(elements) // most)
        assert not elements or max(elements) - min(elements) <= 1


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(
    ("spec", "added_slices"),
    [
        (TensorSpec("float32", (21,)), 0),
        (TensorSpec("float64", (21,)), 1),
        (TensorSpec("float32", (10**5,)), 1),
    ],
)
def test_small_increments_join_a_slice_of_the_first_layer(shards, spec, added_slices):
    specs = [TensorSpec("float32", (9, 4), True), *(TensorSpec("float32", (n,)) for n in (70, 500))]
    before = slices.plan(specs, 256, shards)
    after = slices.with_increments(before, spec)
    assert len(after.slices) == sum(after.num_slices) == len(before.slices) + added_slices
    assert after.layout != before.layout
    (carrier,) = (part for part in after.slices if part.unscaled_elements)
    assert carrier.spans[-1] == (len(specs), 0, spec.elements)
    assert carrier in after.buckets[after.increments_bucket].slices
    for shard in range(shards):
        end = 0
        dense = (part for part in after.slices if part.shard == shard and not part.row_elements)
        for part in sorted(dense, key=lambda part: part.index):
            assert part.offset >= end and part.offset % 64 == 0
            end = part.offset + part.nbytes
        assert end <= after.nbytes[shard]


def test_buckets_are_filled_from_the_last_tensor() -> None:
    specs = [TensorSpec("float32", (n,)) for n in (1, 12, 2, 3, 4)]
    assert [b.tensors for b in plan(specs, 24, 2).buckets] == [(4, 3), (2, 1), (0,)]
    assert plan(specs, 24, 2).slices == (
        Slice(0, 0, "float32", 4, 0, (Span(4, 0, 4),)),
        Slice(1, 0, "float32", 3, 0, (Span(3, 0, 3),)),
        Slice(0, 1, "float32", 5, 64, (Span(2, 0, 2), Span(1, 0, 3))),
        Slice(1, 1, "float32", 5, 64, (Span(1, 3, 8),)),
        Slice(0, 2, "float32", 4, 128, (Span(1, 8, 12),)),
        Slice(1, 2, "float32", 1, 128, (Span(0, 0, 1),)),
    )


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_limit_below_one_element_still_moves_one_element_at_a_time(dtype: str) -> None:
    way = plan([TensorSpec(dtype, (3,))], 1, 1)
    assert [p.elements for p in way.slices] == [1, 1, 1]


@pytest.mark.parametrize(
    "megabytes, workers, expected",
    [
        (0, 2, 4 * 2**20),
        (100, 2, 100_000_000 // 12),
        (100, 3, 4 * 2**20),
        (400, 3, 400_000_000 // 27),
        (400, 4, 400_000_000 // 48),
        (100, 6, 2 * 2**20),
        (100, 100, 2**20),
        (10_000, 2, 16 * 2**20),
    ],
)
def test_buckets_are_smaller_the_more_workers_there_are(
    megabytes: int, workers: int, expected: int
) -> None:
    specs = [TensorSpec("float32", (250_000 * megabytes,)), TensorSpec("float32", (3,), True)]
    assert fitting_bucket_bytes(specs, workers) == expected
    # What is on its way: ten slices of each worker, at most twice the model or what is little.
    assert 10 * workers * expected <= max(2.0 * megabytes * 1e6, 130 * 2**20, workers * 10 * 2**20)


@pytest.mark.parametrize("seed", range(30))
def test_each_machine_has_an_equal_part_of_every_bucket(seed: int) -> None:
    rng = random.Random(seed)
    shards = rng.randint(2, 9)
    idle = rng.sample(range(shards), rng.randint(0, shards - 2))
    sizes = [rng.choice([3, 10**5, 10**6, 2 * 10**7]) for _ in range(rng.randint(1, 12))]
    specs = [TensorSpec("float32", (size,)) for size in sizes]
    way = plan_evenly(specs, shards, priority=7)
    cut_anew = without(way, idle)
    assert [b.tensors for b in way.buckets] == [b.tensors for b in cut_anew.buckets]
    for found, unused in (way, []), (cut_anew, idle):
        assert all(found.num_slices[shard] == 0 for shard in unused)
        for bucket in found.buckets:
            loads = [0] * shards
            for part in bucket.slices:
                assert part.nbytes <= 16 * 2**20
                loads[part.shard] += part.nbytes
            busy = [load for shard, load in enumerate(loads) if shard not in unused]
            if sum(busy) >= shards * 2**18:
                # Slices end at whole cache lines.
                assert max(busy) - min(busy) <= 64 * len(bucket.slices)
        covered = sum(part.elements for part in found.slices)
        assert covered == sum(sizes)
        assert {part.priority for part in found.slices} == {7}


def test_where_all_machines_are_idle_the_first_one_has_everything() -> None:
    way = without(plan_evenly([TensorSpec("float32", (10**6,))], 3), [0, 1, 2])
    assert way.num_slices == (1, 0, 0)


MODEL = [TensorSpec("float32", (3, 2)), TensorSpec("int64", ())]


def test_the_layout_is_the_same_in_every_process_and_version() -> None:
    """A hard-coded value: workers of different processes and Pythons compare it."""
    assert plan(MODEL, 100, 1).layout == layout_of(MODEL) == 13506200825769902807
    code = (
        "from tf_syncdist.propagation.slices import TensorSpec, layout_of\n"
        "print(layout_of([TensorSpec('float32', (3, 2)), TensorSpec('int64', ())]))"
    )
    root = Path(slices.__file__).parents[2]
    env = {"PYTHONHASHSEED": "77", "PYTHONPATH": str(root)}
    result = subprocess.run(
        [sys.executable, "-c", code], env=env, capture_output=True, timeout=60, check=True
    )
    assert int(result.stdout) == layout_of(MODEL)


def test_the_layout_does_not_depend_on_how_the_exchange_is_cut() -> None:
    assert len({plan(MODEL, size, shards).layout for size in (8, 99) for shards in (1, 4)}) == 1


def test_large_tensors_lie_in_one_piece() -> None:
    """Those that are worth it, however they are cut and whatever small ones share their bucket."""
    shapes = [(1000, 999), (999,), (512, 64), (500_001,), (64, 1024), (7,)]
    specs = [TensorSpec("float32", shape) for shape in shapes]
    way = plan(specs, 2**20, 1)
    assert len(way.slices) > 4
    whole = whole_tensors(way)
    assert set(whole) == {0, 2, 3, 4}
    buffer = np.full(way.nbytes[0], 255, np.uint8)
    flat = [np.random.default_rng(t).random(s.elements, np.float32) for t, s in enumerate(specs)]
    for part in way.slices:
        copy_in(part, dict(enumerate(flat)), buffer[part.offset : part.offset + part.nbytes])
    for tensor, (_, start) in whole.items():
        assert start % 64 == 0
        stop = start + flat[tensor].nbytes
        assert (buffer[start:stop].view(np.float32) == flat[tensor]).all()
    # Parts of a tensor on several shards are in no buffer together.
    assert set(whole_tensors(plan(specs, 2**20, 2))) < set(whole)


def test_low_rank_factors_use_all_links_although_they_are_small() -> None:
    specs = [TensorSpec("float32", (2048, 4))]
    assert slices.plan_evenly(specs, 4).num_slices == (1, 0, 0, 0)
    spread = slices.plan_evenly(specs, 4, link=SLOWEST)
    assert spread.nbytes == (8192,) * 4
    assert slices.without(spread, {0, 1}).nbytes == (0, 0, 16384, 16384)
