"""Cuts the tensors of an exchange into slices and spreads them over shards. Pure."""

import collections
import functools
import itertools
import math
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from tf_syncdist.hashing import stable_hash
from tf_syncdist.propagation.layer_groups import NUM_GROUPS, group_bytes, layer_groups
from tf_syncdist.propagation.link_speed import UNMEASURED, LinkSpeed


class TensorSpec(NamedTuple):
    """A tensor before it has values; if most rows are zero, the others may travel alone."""

    dtype: str
    shape: tuple[int, ...]
    by_rows: bool = False

    @property
    def elements(self) -> int:
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        return self.elements * ITEM_BYTES[self.dtype]


class Span(NamedTuple):
    tensor: int
    start: int
    stop: int


class Slice(NamedTuple):
    """What travels as one message: pieces of tensors of one dtype, one after the other.

    Args:
        offset: Byte at which it begins if all of the shard's slices lie in one buffer.
        row_elements: If not 0, the slice is whole rows of so many elements, and may travel as some
            of them.
        priority: When the forward pass uses it first; 0 is the most urgent.
        unscaled_elements: How many elements at its end the aggregator only sums.
    """

    shard: int
    index: int  # type: ignore[assignment]  # It hides a method of tuples.
    dtype: str
    elements: int
    offset: int
    spans: tuple[Span, ...]
    row_elements: int = 0
    priority: int = 0
    unscaled_elements: int = 0

    @property
    def nbytes(self) -> int:
        return self.elements * ITEM_BYTES[self.dtype]


class Bucket(NamedTuple):
    """Tensors that are sent together, because they are there at about the same time."""

    tensors: tuple[int, ...]
    slices: tuple[Slice, ...]


class ExchangePlan(NamedTuple):
    """All slices of an exchange.

    Args:
        buckets: What is sent, in the order in which backpropagation yields it.
        nbytes: For every shard, the size of a buffer that holds all of its slices, those of tables
            aside.
        layout: Fingerprint of the tensors; equal on workers that may be summed.
        is_even: Whether every bucket has equally much on each shard.
        link: The speed for which an even plan was made.
        slice_bytes: The limits that `plan_by_layers` was given; `None` in other plans.
        increments_bucket: If `with_increments` has added a last tensor, the number of its bucket.
    """

    buckets: tuple[Bucket, ...]
    num_slices: tuple[int, ...]
    nbytes: tuple[int, ...]
    layout: int
    specs: tuple[TensorSpec, ...]
    is_even: bool = False
    link: LinkSpeed = UNMEASURED
    slice_bytes: tuple[int, int] | None = None
    increments_bucket: int | None = None

    @property
    def slices(self) -> tuple[Slice, ...]:
        return tuple(s for b in self.buckets for s in b.slices)


ITEM_BYTES = {
    "float32": 4,
    "float64": 8,
    "int32": 4,
    "int64": 8,
    "float16": 2,
    "bfloat16": 2,
    # Seven int8 with their scale.
    "uint64": 8,
}

# Slices in one buffer begin at whole cache lines.
_ALIGNMENT = 64

# A tensor of so many bytes is worth being read where it lies in such a buffer, without a copy.
_LEAST_WHOLE_BYTES = 2**16

_BUCKETS_BY_WORKERS_SQUARED = 3
_LEAST_BYTES_ON_THEIR_WAY = 12 * 2**20
_LEAST_BUCKET_BYTES, _MOST_LEAST_BYTES = 2**20, 4 * 2**20
MAX_SLICE_BYTES = 16 * 2**20

# Where every machine has a shard, buckets are a part of the whole, but not small, and slices as
# large as possible: between two of them a link has nothing to do.
_EVEN_BUCKETS, _LEAST_EVEN_BYTES = 4, 16 * 2**20
# With many shards, buckets grow until their slices have this size. In a smaller slice, the message
# costs an aggregator about as much as the bytes.
_EFFICIENT_SLICE_BYTES = 2**19
# With many shards, `plan_by_layers` makes fewer buckets, to stay near this number of slices.
_LAYERED_SLICES = 64
# A bucket of this size is spread over all shards, however many there are.
_FULLY_SPREAD_BYTES = 2**22

# Each slice of a table costs a message in every step, so a table is cut only where all of its rows
# would exceed the largest payload (`messages.MAX_PAYLOAD_BYTES`).
_TABLE_BYTES = 248 * 2**20


def layout_of(specs: Sequence[TensorSpec]) -> int:
    """Returns a 64-bit fingerprint of a list of specs; the same in every process."""
    return stable_hash(str(spec).replace(", by_rows=False", "") for spec in specs)


def fitting_bucket_bytes(specs: Sequence[TensorSpec], num_workers: int) -> int:
    """Returns a good size for buckets: several for what is large, but no small ones.

    A slice costs about half a millisecond of all processes together, whatever its size; and a dozen
    of them keep two workers busy. With many workers they are smaller, because the service has some
    ten slices of each worker on their way, and is to need three times the model's bytes at most.
    """
    total = sum(s.nbytes for s in specs if not s.by_rows)
    least = max(_LEAST_BYTES_ON_THEIR_WAY // num_workers, _LEAST_BUCKET_BYTES)
    least = min(least, _MOST_LEAST_BYTES)
    fitting = max(total // (_BUCKETS_BY_WORKERS_SQUARED * num_workers**2), least)
    return min(fitting, MAX_SLICE_BYTES)


def plan(
    specs: Sequence[TensorSpec],
    bucket_bytes: int | None,
    num_shards: int,
    num_workers: int = 2,
    priority: int = 0,
) -> ExchangePlan:
    """Fuses small tensors into buckets, cuts large ones, and spreads the slices over shards.

    The specs are in the order in which the forward pass uses them. Tensors share a bucket until it
    has `bucket_bytes`; a larger one is cut into slices of at most this size.
    """
    if bucket_bytes is None:
        bucket_bytes = fitting_bucket_bytes(specs, num_workers)
    spread = _Spread(specs, num_shards)
    return spread.plan(
        spread.cut(tensors, bucket_bytes, priority) for tensors in _fused(specs, bucket_bytes)
    )


def min_even_slice_bytes(num_shards: int, link: LinkSpeed) -> int:
    """Returns the size below which `plan_evenly` does not cut a bucket."""
    return min(link.min_slice_bytes, _FULLY_SPREAD_BYTES // num_shards)


def plan_evenly(
    specs: Sequence[TensorSpec],
    num_shards: int,
    idle: Collection[int] = (),
    priority: int = 0,
    link: LinkSpeed = UNMEASURED,
) -> ExchangePlan:
    """Gives every shard an equal part of each bucket, where each worker's machine has a shard.

    All links then carry equally much at any time, as with reduce-scatter and all-gather.
    A small bucket goes to fewer shards, to save messages. The slower the `link`, the smaller the
    buckets that are worth spreading.
    """
    min_bytes = min_even_slice_bytes(num_shards, link)
    total = sum(s.nbytes for s in specs if not s.by_rows)
    spread = _Spread(specs, num_shards, idle)
    busy = max(1, num_shards - len(idle))
    buckets = []
    min_bucket_bytes = max(_LEAST_EVEN_BYTES, num_shards * _EFFICIENT_SLICE_BYTES)
    for tensors in _fused(specs, max(total // _EVEN_BUCKETS, min_bucket_bytes)):
        nbytes = sum(specs[t].nbytes for t in tensors)
        count = busy * max(1, -(-nbytes // (busy * MAX_SLICE_BYTES)))
        count = max(1, min(count, nbytes // min_bytes))
        each = -(-nbytes // (count * _ALIGNMENT)) * _ALIGNMENT
        buckets.append(spread.cut(tensors, each, priority))
    return spread.plan(buckets)._replace(is_even=True, link=link)


def plan_by_layers(
    specs: Sequence[TensorSpec],
    num_shards: int,
    slice_bytes: tuple[int, int],
    link: LinkSpeed,
    idle: Collection[int] = (),
) -> ExchangePlan:
    """Makes a bucket of each group of layers, so that transfer overlaps with computation.

    A bucket that is large enough is spread over all shards. A large layer is cut into slices, so
    that the results of the first ones return while the others are sent. `slice_bytes` has the size
    below which a bucket is not cut, and the maximum size of a slice.
    """
    sizes = [0 if spec.by_rows else spec.nbytes for spec in specs]
    num_groups = max(_EVEN_BUCKETS, min(NUM_GROUPS, _LAYERED_SLICES // num_shards))
    busy = max(1, num_shards - len(idle))
    min_bytes, max_bytes = slice_bytes
    # A group may exceed its size by a half without needing more slices.
    max_bytes = min(max_bytes, 3 * group_bytes(sum(sizes), num_groups, link) // (2 * busy))
    spread = _Spread(specs, num_shards, idle)
    buckets = []
    for group in reversed(layer_groups(sizes, num_groups, link)):
        for tensors in _fused(specs, math.inf, group):
            nbytes = sum(specs[t].nbytes for t in tensors)
            count = busy * max(1, -(-nbytes // (busy * max_bytes)))
            count = max(1, min(count, nbytes // min_bytes))
            each = -(-nbytes // (count * _ALIGNMENT)) * _ALIGNMENT
            buckets.append(spread.cut(tensors, each, priority=0))
    return spread.plan(buckets)._replace(is_even=True, link=link, slice_bytes=slice_bytes)


def with_priorities(plan: ExchangePlan, priorities: Sequence[int]) -> ExchangePlan:
    """Gives each bucket the priority of its most urgent tensor, and sorts that bucket last.

    The slices stay the same, so workers need not agree on the priorities.
    """
    buckets = []
    for bucket in plan.buckets:
        priority = min(priorities[t] for t in bucket.tensors)
        slices = tuple(part._replace(priority=priority) for part in bucket.slices)
        buckets.append((priority, bucket._replace(slices=slices)))
    buckets.sort(key=lambda pair: -pair[0])
    return plan._replace(buckets=tuple(bucket for _, bucket in buckets))


def plan_by_priority(
    specs: Sequence[TensorSpec], priorities: Sequence[int], slice_elements: int, num_shards: int
) -> ExchangePlan:
    """Cuts tensors into slices that carry the priority of their tensor (P3, section 4.1).

    Neighbours that fit into one slice together share it, with the priority of the first of them: a
    message of its own for each bias would cost more than it gains. Of a larger tensor every slice
    but the last has `slice_elements`. The buckets are in the order of backpropagation, the last
    layer first.
    """
    shared: list[list[int]] = []
    # Below 0 not even a tensor without elements fits in.
    room = -1
    for tensor in sorted(range(len(specs)), key=lambda t: (priorities[t], t)):
        spec = specs[tensor]
        fits = spec.elements <= room and not spec.by_rows
        if fits and spec.dtype == specs[shared[-1][0]].dtype:
            shared[-1].append(tensor)
            room -= spec.elements
        else:
            shared.append([tensor])
            room = -1 if spec.by_rows else slice_elements - spec.elements
    spread = _Spread(specs, num_shards)
    buckets = []
    for tensors in shared:
        most_bytes = slice_elements * ITEM_BYTES[specs[tensors[0]].dtype]
        priority = priorities[tensors[0]]
        buckets.append(spread.cut(tensors, most_bytes, priority, unit=slice_elements))
    return spread.plan(reversed(buckets))


def without(plan: ExchangePlan, idle: Collection[int]) -> ExchangePlan:
    """Returns a plan in which some shards have no slices, and the others have theirs besides.

    Buckets have the same tensors, and slices too, unless each bucket is spread evenly.
    """
    if plan.slice_bytes:
        moved = plan_by_layers(plan.specs, len(plan.num_slices), plan.slice_bytes, plan.link, idle)
        priorities = {t: s.priority for b in plan.buckets for s in b.slices for t in b.tensors}
        moved = with_priorities(moved, [priorities.get(t, 0) for t in range(len(plan.specs))])
        by_tensors = {bucket.tensors: bucket for bucket in moved.buckets}
        return moved._replace(buckets=tuple(by_tensors[b.tensors] for b in plan.buckets))
    if plan.is_even:
        # All slices have the same one.
        priority = max((part.priority for part in plan.slices), default=0)
        return plan_evenly(plan.specs, len(plan.num_slices), idle, priority, plan.link)
    spread = _Spread(plan.specs, len(plan.num_slices), idle)
    return spread.plan(b._replace(slices=tuple(map(spread.place, b.slices))) for b in plan.buckets)


def with_increments(plan: ExchangePlan, spec: TensorSpec) -> ExchangePlan:
    """Returns a plan that also carries the increments of metrics, as one more tensor.

    They join the slice that ends the first layer's bucket, which is sent last and needed first. So
    they cost no message, unless they are large or no gradient has their dtype.
    """
    added = len(plan.specs)
    alike = (t for t, each in enumerate(plan.specs) if each.dtype == spec.dtype)
    first = next((t for t in alike if plan.specs[t].elements and not plan.specs[t].by_rows), None)
    number = next(n for n, bucket in enumerate(plan.buckets) if (first or 0) in bucket.tensors)
    bucket, span = plan.buckets[number], Span(added, 0, spec.elements)
    counts, nbytes = list(plan.num_slices), list(plan.nbytes)
    if first is not None and spec.nbytes <= _LEAST_WHOLE_BYTES:
        *others, host = bucket.slices
    else:
        # Shard 0 takes part in every all-reduce.
        others, priority = list(bucket.slices), min((s.priority for s in bucket.slices), default=0)
        host = Slice(0, counts[0], spec.dtype, 0, nbytes[0], (), priority=priority)
        counts[0] += 1
    grown = host._replace(
        elements=host.elements + spec.elements,
        spans=(*host.spans, span),
        unscaled_elements=spec.elements,
    )
    shift = _aligned(grown.nbytes) - _aligned(host.nbytes)
    nbytes[host.shard] += shift

    def moved(part: Slice) -> Slice:
        is_behind = part.shard == host.shard and part.index > host.index
        return part._replace(offset=part.offset + shift) if is_behind else part

    buckets = [*plan.buckets]
    buckets[number] = Bucket((*bucket.tensors, added), (*others, grown))
    specs = (*plan.specs, spec)
    return plan._replace(
        buckets=tuple(each._replace(slices=tuple(map(moved, each.slices))) for each in buckets),
        num_slices=tuple(counts),
        nbytes=tuple(nbytes),
        layout=layout_of(specs),
        specs=specs,
        increments_bucket=number,
    )


def _aligned(nbytes: int) -> int:
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT


@functools.lru_cache
def whole_tensors(plan: ExchangePlan) -> dict[int, tuple[int, int]]:
    """Returns which tensors lie in one piece where all slices of a shard lie in one buffer.

    For each it is the shard, and the byte at which it begins there.
    """
    found: dict[int, tuple[int, int]] = {}
    ends: dict[int, tuple[int, int]] = {}
    for part in plan.slices:
        position = part.offset
        for tensor, start, stop in part.spans if not part.row_elements else ():
            if not start and position % _ALIGNMENT == 0:
                found[tensor] = (part.shard, position)
            elif ends.get(tensor) != (part.shard, position):
                found.pop(tensor, None)
            position += (stop - start) * ITEM_BYTES[part.dtype]
            ends[tensor] = (part.shard, position)
    return {t: place for t, place in found.items() if plan.specs[t].nbytes >= _LEAST_WHOLE_BYTES}


class _Spread:
    """Cuts tensors into slices, and spreads these over shards, evenly by bytes.

    Shards that are idle get none.
    """

    def __init__(
        self, specs: Sequence[TensorSpec], num_shards: int, idle: Collection[int] = ()
    ) -> None:
        self._specs = specs
        self._loads = [math.inf if shard in idle else 0 for shard in range(num_shards)]
        self._ends = [0] * num_shards
        self._counts = [0] * num_shards

    def cut(
        self, tensors: Sequence[int], most_bytes: int, priority: int, unit: int | None = None
    ) -> Bucket:
        """Cuts tensors, one after the other, into as few slices as possible.

        They have about the same size, and all but the last one a multiple of `unit` elements. That
        is a cache line by default, if they are large.
        """
        dtype, shape, by_rows = self._specs[tensors[0]]
        item, row = ITEM_BYTES[dtype], math.prod(shape[1:]) if by_rows else 0
        if row:
            # Nobody knows how few rows there will be, so only a long table is cut.
            unit, most_bytes = row, max(_TABLE_BYTES, row * item)
        elif unit is None:
            unit = _ALIGNMENT // item if most_bytes >= _LEAST_WHOLE_BYTES else 1
        starts = [0, *itertools.accumulate(self._specs[t].elements for t in tensors)]
        total = starts[-1]
        count = -(-total // max(unit, most_bytes // item // unit * unit))
        ends = [min(-(-n * total // (count * unit)) * unit, total) for n in range(1, count + 1)]
        slices = []
        for first, last in itertools.pairwise((0, *ends)):
            spans = tuple(
                Span(tensor, max(first - start, 0), min(last, stop) - start)
                for tensor, start, stop in zip(tensors, starts, starts[1:], strict=False)
                if max(first, start) < min(last, stop)
            )
            part = Slice(0, 0, dtype, last - first, 0, spans, row, priority)
            slices.append(self.place(part))
        return Bucket(tuple(tensors), tuple(slices))

    def place(self, part: Slice) -> Slice:
        """Returns a slice where it lies on the shard that has least so far."""
        shard = self._loads.index(min(self._loads))
        placed = part._replace(shard=shard, index=self._counts[shard], offset=self._ends[shard])
        nbytes = _aligned(part.nbytes)
        self._loads[shard] += nbytes
        self._ends[shard] += 0 if part.row_elements else nbytes
        self._counts[shard] += 1
        return placed

    def plan(self, buckets: Iterable[Bucket]) -> ExchangePlan:
        layout, specs = layout_of(self._specs), tuple(self._specs)
        return ExchangePlan(tuple(buckets), tuple(self._counts), tuple(self._ends), layout, specs)


def _fused(
    specs: Sequence[TensorSpec], bucket_bytes: float, among: range | None = None
) -> list[list[int]]:
    """Returns the tensors of each bucket, those first that backpropagation yields first.

    Within a bucket those are first that are worth being read where they are, and of these the ones
    behind which another one begins at a whole cache line.
    """

    def rank(tensor: int) -> int:
        nbytes = specs[tensor].nbytes
        return 2 if nbytes < _LEAST_WHOLE_BYTES else nbytes % _ALIGNMENT > 0

    done: list[list[int]] = []
    # By dtype, with their size.
    open_: dict[str, list[int]] = {}
    sizes: collections.Counter[str] = collections.Counter()
    for number in reversed(range(len(specs)) if among is None else among):
        dtype, _, by_rows = specs[number]
        if by_rows:
            done.append([number])
            continue
        open_.setdefault(dtype, []).append(number)
        sizes[dtype] += specs[number].nbytes
        if sizes[dtype] >= bucket_bytes:
            done.append(open_.pop(dtype))
            del sizes[dtype]
    return [sorted(tensors, key=rank) for tensors in (*done, *open_.values())]
