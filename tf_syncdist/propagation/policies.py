"""How the gradients of a round travel: small frozen objects that a user gives to a strategy."""

import dataclasses
import json
from collections.abc import Callable, Sequence
from typing import Any

from tf_syncdist.propagation.link_speed import SLOWEST, UNMEASURED, LinkSpeed
from tf_syncdist.propagation.queue import IN_ORDER
from tf_syncdist.propagation.slices import (
    MAX_SLICE_BYTES,
    ExchangePlan,
    TensorSpec,
    fitting_bucket_bytes,
    min_even_slice_bytes,
    plan,
    plan_by_layers,
    plan_by_priority,
    plan_evenly,
    with_priorities,
)

MAX_SLICE_ELEMENTS = 16 * 2**20
MAX_CREDIT_BYTES = 2**30
# An urgent slice waits for those that are in flight, so slices with priorities are smaller.
_MIN_PRIORITIZED_SLICE_BYTES = 96 * 2**10
_FLOAT32_BYTES = 4


def _check(name: str, value: object, most: int, advice: str) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= most:
        raise ValueError(
            f"`{name}` must be an int from 1 to {most}. Received: {name}={value!r}. {advice}"
        )


@dataclasses.dataclass(frozen=True)
class FifoPropagation:
    """Sends gradients in the order in which backpropagation computes them. Suits fast networks.

    Args:
        overlap: Whether to overlap communication with backpropagation. With `False`, XLA compiles
            the forward and backward pass as one function instead of in segments. Default: `True`.
        slice_elements: Number of elements per slice, as in `PriorityPropagation`. Only useful for
            benchmarks. Default: `None`, for messages of a few megabytes.

    Raises:
        ValueError: If `slice_elements` is below 1 or too large for a message.
    """

    overlap: bool = True
    slice_elements: int | None = None

    def __post_init__(self) -> None:
        if self.slice_elements is not None:
            advice = "FifoPropagation's default suits most networks."
            _check("slice_elements", self.slice_elements, MAX_SLICE_ELEMENTS, advice)

    def get_config(self) -> dict[str, Any]:
        """Returns the arguments that recreate the policy."""
        return dataclasses.asdict(self)


@dataclasses.dataclass(frozen=True)
class PriorityPropagation:
    """Sends the gradients of the first layers first, because the next step needs them first (P3).

    Each layer is updated in the next step, just before it is used, so communication overlaps with
    the forward pass. The training result is unchanged. Use it on slow networks; it costs CPU time.

    Args:
        slice_elements: Number of elements per slice. Larger slices cost less CPU time, but delay
            high-priority slices for longer. Default: `None`, for the paper's 50,000. If the link
            between hosts exceeds about 400 Mb/s, slices grow with its speed, up to `credit_bytes`.
        credit_bytes: Maximum number of unacknowledged bytes in flight, behind which a high-priority
            slice has to wait. On high-latency networks, raise it to at least the bandwidth-delay
            product. Default: 512 KiB.

    Raises:
        ValueError: If an argument is out of range.

    References:
        Jayarajan et al.: Priority-based Parameter Propagation for Distributed DNN Training,
        arXiv 1905.03960, section 4. The credit is that of Peng et al., ByteScheduler (SOSP 2019).
    """

    slice_elements: int | None = None
    credit_bytes: int = 512 * 2**10

    def __post_init__(self) -> None:
        if self.slice_elements is not None:
            advice = "PriorityPropagation's default suits most networks."
            _check("slice_elements", self.slice_elements, MAX_SLICE_ELEMENTS, advice)
        advice = "With less than a slice, every slice waits until the one before it has arrived."
        _check("credit_bytes", self.credit_bytes, MAX_CREDIT_BYTES, advice)

    def get_config(self) -> dict[str, Any]:
        """Returns the arguments that recreate the policy."""
        return dataclasses.asdict(self)


@dataclasses.dataclass(frozen=True)
class AutoPropagation(PriorityPropagation):
    """Uses `FifoPropagation` or `PriorityPropagation`, whichever is measured to be faster.

    The chief logs the choice and its reason, and again if the choice changes. A training function
    whose update cannot be deferred to the next step always uses `FifoPropagation`.
    """


@dataclasses.dataclass(frozen=True)
class NetworkPropagation:
    """The default of a job whose gradients cross a network. Users do not create it.

    It has two schedules with the same results: large buckets, as in `FifoPropagation`, and a bucket
    for each group of layers. The coordinator chooses; see `schedule_choice.py`.

    Attributes:
        defers: Whether the layered schedule uses priorities, and defers the update if it can.
    """

    defers: bool

    @property
    def credit_bytes(self) -> int:
        """Practically unlimited, because a fixed credit would throttle a high-latency link."""
        return MAX_CREDIT_BYTES if self.defers else 0

    def get_config(self) -> dict[str, Any]:
        """Returns the arguments that recreate the policy."""
        return dataclasses.asdict(self)


Propagation = FifoPropagation | PriorityPropagation | NetworkPropagation


def cutter(
    propagation: Propagation,
    bucket_bytes: int | None,
    shards: Callable[[], int],
    num_workers: int,
    is_even: bool = False,
    is_compressed: bool = False,
    link: Callable[[], LinkSpeed] = lambda: UNMEASURED,
) -> Callable[..., ExchangePlan]:
    """Returns the function that cuts the tensors of an exchange.

    It is given when the forward pass uses each first, if that is known; their own order stands for
    it otherwise. `shards` returns over how many the slices are spread, and `link` their speed, once
    these are known. It `is_even` if every worker's machine has a shard; see `plan_evenly`. A job
    that `is_compressed` with low rank has slow links, whatever a short measurement has found.
    The function's argument `layered` selects one of the schedules of `NetworkPropagation`.
    """
    # Only a connection with a credit sorts slices by their priorities.
    in_order = IN_ORDER if getattr(propagation, "credit_bytes", 0) else 0

    def in_large_buckets(specs: Sequence[TensorSpec]) -> ExchangePlan:
        if is_even and bucket_bytes is None:
            speed = SLOWEST if is_compressed else link()
            return plan_evenly(specs, shards(), priority=in_order, link=speed)
        return plan(specs, bucket_bytes, shards(), num_workers, in_order)

    def by_layers(specs: Sequence[TensorSpec], priorities: Sequence[int] | None) -> ExchangePlan:
        min_bytes = min_even_slice_bytes(shards(), link())
        if in_order == IN_ORDER:
            min_bytes = min(min_bytes, _MIN_PRIORITIZED_SLICE_BYTES)
        max_bytes = MAX_SLICE_BYTES if is_even else fitting_bucket_bytes(specs, num_workers)
        layered = plan_by_layers(specs, shards(), (min_bytes, max_bytes), link())
        return with_priorities(layered, priorities or [in_order] * len(specs))

    def cut(
        specs: Sequence[TensorSpec], priorities: Sequence[int] | None = None, layered: bool = True
    ) -> ExchangePlan:
        if isinstance(propagation, NetworkPropagation):
            if layered and is_divided(specs, link()):
                return by_layers(specs, priorities)
            return in_large_buckets(specs)
        elements = propagation.slice_elements
        if elements is None and isinstance(propagation, PriorityPropagation):
            elements = link().priority_slice_bytes(propagation.credit_bytes) // _FLOAT32_BYTES
        is_fifo = isinstance(propagation, AutoPropagation) and priorities is None
        if elements is None or is_fifo:
            return in_large_buckets(specs)
        if priorities is None:
            priorities = range(len(specs))
        return plan_by_priority(specs, priorities, elements, shards())

    return cut


def is_divided(specs: Sequence[TensorSpec], link: LinkSpeed) -> bool:
    """Returns whether `NetworkPropagation` sends an all-reduce in several groups of layers."""
    return sum(spec.nbytes for spec in specs if not spec.by_rows) > link.undivided_bytes


def serialize(propagation: Propagation) -> str:
    """Serializes a policy to canonical JSON, with which workers compare their settings."""
    text = {"class_name": type(propagation).__name__, "config": propagation.get_config()}
    return json.dumps(text, sort_keys=True)
