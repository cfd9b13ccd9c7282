"""Simulates a model's step time with FIFO or priority-based gradient communication."""

import heapq
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.propagation.slices import (
    ExchangePlan,
    Slice,
    TensorSpec,
    plan_by_priority,
    plan_evenly,
)

# Fixed overhead per message.
_MESSAGE_SECONDS = 10e-6

# A third of a step is its forward pass.
_FORWARD = 1 / 3


class Layer(NamedTuple):
    """A layer's variable shapes and its fraction of a step's compute time."""

    shapes: tuple[tuple[int, ...], ...]
    share: float


def layers_of(model: Any) -> list[Layer]:
    """Returns the layers of a Keras model, in the order of its forward pass.

    Their shares are estimated: each value of a kernel is used once for each position of the output.
    """
    found = []
    for layer in _leaves(model):
        shapes = tuple(tuple(v.shape) for v in layer.trainable_variables)
        if shapes:
            positions = getattr(layer, "output", np.zeros(2)).shape[1:-1]
            kernels = sum(math.prod(shape) for shape in shapes if len(shape) > 1)
            found.append((shapes, math.prod(n or 1 for n in positions) * max(kernels, 1)))
    total = sum(work for _, work in found)
    return [Layer(shapes, work / total) for shapes, work in found]


def _leaves(layer: Any) -> Iterator[Any]:
    parts = getattr(layer, "layers", None)
    if parts is None:
        yield layer
    for part in parts or ():
        yield from _leaves(part)


def step_seconds(
    layers: Sequence[Layer],
    compute_seconds: float,
    gbps: float,
    machines: int,
    order: str,
    slice_elements: int = 50_000,
) -> float:
    """Returns the step time of a job with one worker and one aggregator shard per machine.

    Args:
        order: "fifo" sends gradients in backpropagation order, and the next step waits for all
            results. "sliced" does the same in small slices. "priority" sends the first layers'
            slices first, and each layer waits only for its own variables.
    """
    tensors = [(number, shape) for number, layer in enumerate(layers) for shape in layer.shapes]
    specs = [TensorSpec("float32", shape) for _, shape in tensors]
    priority = order == "priority"
    if order != "fifo":
        plan = plan_by_priority(specs, [n for n, _ in tensors], slice_elements, machines)
    else:
        plan = plan_evenly(specs, machines)
    shares = np.array([layer.share for layer in layers]) * compute_seconds
    # When each layer's gradient is ready, measured from the start of backpropagation.
    ready = (1 - _FORWARD) * shares[::-1].cumsum()[::-1]
    arrived = _arrivals(plan, [float(ready[n]) for n, _ in tensors], gbps, machines, priority)
    if not priority:
        return float(max(ready[0], arrived.max()) + _FORWARD * compute_seconds)
    there = np.zeros(len(layers))
    np.maximum.at(there, [n for n, _ in tensors], arrived)
    now = float(ready[0])
    for share, begin in zip(shares, there, strict=True):
        now = max(now, begin) + _FORWARD * share
    return float(now)


def _arrivals(
    plan: ExchangePlan, ready: Sequence[float], gbps: float, machines: int, priority: bool
) -> np.ndarray:
    """Returns the time at which each tensor's aggregated gradient arrives.

    All machines behave identically. Each sends its gradients for the slices that other machines
    aggregate, and an equal volume of results for its own slices.
    """
    arrived = np.zeros(len(ready))
    share = (machines - 1) / machines
    # Heaps of gradient and result messages: not yet ready (by time), and ready to send.
    coming: list[tuple[float, int, bool, Slice]] = []
    waiting: list[tuple[float, float, int, bool, Slice]] = []
    for bucket in plan.buckets:
        at = max(ready[tensor] for tensor in bucket.tensors)
        coming += [(at, len(coming) + n, False, part) for n, part in enumerate(bucket.slices)]
    heapq.heapify(coming)
    now = 0.0
    while coming or waiting:
        if not waiting:
            now = max(now, coming[0][0])
        while coming and coming[0][0] <= now:
            at, number, is_sum, part = heapq.heappop(coming)
            heapq.heappush(waiting, (part.priority if priority else at, at, number, is_sum, part))
        _, _, number, is_sum, part = heapq.heappop(waiting)
        now += share * (_MESSAGE_SECONDS + 8e-9 * part.nbytes / gbps)
        if is_sum:
            arrived[[piece.tensor for piece in part.spans]] = now
        else:
            heapq.heappush(coming, (now, number, True, part))
    return arrived
