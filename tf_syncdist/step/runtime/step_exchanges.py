"""The exchanges of one run: what a worker gives, what it keeps back, and what it is given.

The result of the last one may be received in parts, where the next run begins.
"""

import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from tf_syncdist.errors import NonFiniteGradientError
from tf_syncdist.observability.timeline import Timeline
from tf_syncdist.propagation.rows import RowCollector, Rows
from tf_syncdist.propagation.slices import Bucket, ExchangePlan, TensorSpec
from tf_syncdist.step.runtime.interfaces import StepRecord
from tf_syncdist.step.runtime.nan_origin import NanOrigin
from tf_syncdist.step.runtime.step_outcomes import StepEnd
from tf_syncdist.transport.session.results import Output
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.wire.message_socket import SMALL_BYTES

_ALIGNMENT = 64
_MOST_BLOCKS = 8


class _Block:
    """Memory for the results of an exchange, used again once TensorFlow has forgotten them.

    TensorFlow takes an array without a copy if it begins at a whole cache line. Fresh memory costs
    as much as a copy: the system clears it page by page at the first use.
    """

    def __init__(self, specs: Sequence[TensorSpec]) -> None:
        self.specs = specs
        specs = [spec for spec in specs if not spec.by_rows]
        sizes = [np.dtype(s.dtype).itemsize * s.elements for s in specs]
        starts = np.cumsum([0, *(-(-n // _ALIGNMENT) * _ALIGNMENT for n in sizes)]).tolist()
        memory = np.empty(starts[-1] + _ALIGNMENT, np.uint8)
        skip = -memory.ctypes.data % _ALIGNMENT
        self.arrays = [
            memory[skip + start : skip + start + size].view(spec.dtype).reshape(spec.shape)
            for start, size, spec in zip(starts, sizes, specs, strict=False)
        ]
        # A view of an array refers to the memory itself, and whoever was given the array to it.
        self._known = [memory, *self.arrays]
        del memory
        self._references = self._count()

    @property
    def is_unused(self) -> bool:
        return self._count() == self._references

    def outputs(self) -> list[Output]:
        dense = iter(self.arrays)
        return [RowCollector(s.dtype, s.shape) if s.by_rows else next(dense) for s in self.specs]

    def _count(self) -> list[int]:
        return [sys.getrefcount(array) for array in self._known]


POLICIES = ("pass", "drop", "error")


def first_nonfinite(tensors: Mapping[int, np.ndarray | Rows]) -> int | None:
    for number in sorted(tensors):
        tensor = tensors[number]
        if not np.isfinite(tensor.values if isinstance(tensor, Rows) else tensor).all():
            return number
    return None


class RunExchanges:
    """Sends this worker's values of the run in progress and receives the results.

    Attributes:
        looks: Whether values are looked at before any of them is sent; if so, an exchange is sent
            when all of it is there.
        nonfinite_rounds: In how many runs values were not finite, and
        nonfinite: whether they were in this one.
        is_in_last_sum: Whether any slice of the last result contains this worker's values.
        last_plans: The all-reduces of the last step that had any.
        weight: The weight of this worker's values in the next all-reduce, if they have one.
        lost: Whether a result can no longer be had.
        settings: What the update needs besides, such as a learning rate, if that waits for the next
            run; `None` otherwise.
    """

    def __init__(self, session: Session, nonfinite: str) -> None:
        self.looks = nonfinite != "pass"
        self.nonfinite_rounds = 0
        self._raises = nonfinite == "error"
        self._session = session
        self._nan_origin = NanOrigin(session.config.worker)
        self._blocks: list[_Block] = []
        self.last_plans: list[ExchangePlan] = []
        self.begin(0, None)

    def begin(self, run: int, site: StepRecord | None) -> None:
        self.count = 0
        self._collected: dict[int, np.ndarray | Rows] = {}
        # Where the result of the next exchange is going to be, and how that is cut.
        self._awaited: tuple[ExchangePlan, list[Output]] | None = None
        self.gives = self.is_in_last_sum = False
        self.weight: float | None = None
        self.lost = self.withheld = self.nonfinite = False
        self._has_withheld = self._has_reported_late = False
        self._used_slices = self._slices = 0
        self.run = run
        self.site = site
        self._outputs: list[Output] = []
        self.settings: list[np.ndarray] | None = None

    @property
    def ended(self) -> StepEnd:
        """Summarizes the step. Its used fraction covers only the results received so far."""
        is_replay = self.count > 0 and not self.gives
        if is_replay or self._has_withheld:
            used_fraction = 0.0
        elif self._slices:
            used_fraction = self._used_slices / self._slices
        else:
            used_fraction = float(not self._has_reported_late)
        return StepEnd(self.count, is_replay, used_fraction, self.nonfinite)

    def send(
        self,
        used: ExchangePlan,
        plan: ExchangePlan,
        buckets: Sequence[Bucket],
        arrays: Sequence[np.ndarray],
    ) -> None:
        """Sends buckets of `plan`; by another plan, as far as that one's buckets are complete."""
        if not self.gives:
            return
        tensors = _by_number(plan, buckets, arrays)
        if self.looks and not self.withheld:
            self._look_at(tensors)
        if used is not plan:
            before = set(self._collected)
            tensors = self._collected = self._collected | tensors
            buckets = [
                b
                for b in used.buckets
                if not before.issuperset(b.tensors) and tensors.keys() >= set(b.tensors)
            ]
        if self._session.exchanges_of(self.run) is not None:
            if not self._has_reported_late:
                self._session.send_late(self.run)
            self._has_reported_late = True
            return
        if self._awaited is None and sum(used.nbytes) > SMALL_BYTES:
            self._awaited = (used, self._memory(used.specs))
            self._session.expect(self.run, self.count, *self._awaited)
        given = {} if self.withheld else tensors
        started = time.monotonic()
        self._session.send(self.run, self.count, used, given, buckets, self.weight)
        self._session.wait_seconds += time.monotonic() - started
        count = len(plan.specs)
        if warning := self._nan_origin.on_sent(self.run, self.site, self.count, given, count):
            self._session.on_warning(warning)

    def _look_at(self, tensors: Mapping[int, np.ndarray | Rows]) -> None:
        """Keeps the values of an exchange back if they are not finite, or raises an error."""
        tensor = first_nonfinite(tensors)
        if tensor is None:
            return
        self.nonfinite_rounds += not self.nonfinite
        self.nonfinite = True
        if self._raises:
            name = self.site.name_of(self.count, tensor)
            variable = f" (variable {name!r})" if name else ""
            raise NonFiniteGradientError(
                f"The gradients contain NaN or Inf in tensor {tensor}{variable} of all-reduce "
                f"{self.count} in step {self.run} on worker {self._session.config.worker}, and "
                'nonfinite="error" is set. Check the input of that step and the learning rate, or '
                'use nonfinite="drop" to discard such gradients and continue.'
            )
        self.withhold()

    def withhold(self) -> None:
        if self.gives:
            self.withheld = self._has_withheld = True

    def _end(self, plan: ExchangePlan) -> list[Output]:
        """Ends the current exchange; returns the memory for its results."""
        awaited, self._awaited = self._awaited, None
        self._collected, self.weight = {}, None
        self.last_plans[self.count :] = [plan]
        self.count += 1
        if awaited is not None and awaited[0] is plan:
            return awaited[1]
        return self._memory(plan.specs)

    def receive(self, plan: ExchangePlan) -> list[np.ndarray]:
        results = self._end(plan)
        in_place: dict[int, np.ndarray] = {}
        if self._receive(plan, results, in_place=in_place):
            # If it has kept values back, all have, and one is to go on with the run.
            self.withheld = False
        for tensor, array in in_place.items():
            results[tensor] = array
        self._nan_origin.on_result(self.run, results, range(len(results)))
        return self._as_arrays(results)

    def leave(self, plan: ExchangePlan, settings: list[np.ndarray]) -> None:
        """Ends the last exchange, of which `receive_part` is going to return the result."""
        self.plan, self._outputs, self.settings = plan, self._end(plan), settings

    def receive_part(self, number: int) -> list[np.ndarray]:
        bucket = self.plan.buckets[number]
        if not self.lost:
            self._receive(self.plan, self._outputs, bucket.slices)
            self._nan_origin.on_result(self.run, self._outputs, bucket.tensors)
        return self._as_arrays([self._outputs[t] for t in bucket.tensors])

    @property
    def results(self) -> list[np.ndarray]:
        """All results of the last exchange, once `receive_part` has received every bucket."""
        return self._as_arrays(self._outputs)

    def _as_arrays(self, outputs: Sequence[Output]) -> list[np.ndarray]:
        """Returns results as the graph takes them: a sparse one as its indices, then its rows."""
        arrays: list[np.ndarray] = []
        for output in outputs:
            arrays.extend(output.result() if isinstance(output, RowCollector) else [output])
        return [np.zeros_like(array) for array in arrays] if self.lost else arrays

    def _receive(self, plan: ExchangePlan, results: list[Output], *parts: Any, **how: Any) -> int:
        """Returns in how many slices this worker's values are."""
        started = time.monotonic()
        found = self._session.receive(self.run, self.count - 1, plan, results, *parts, **how)
        self._session.wait_seconds += time.monotonic() - started
        self.is_in_last_sum = self.gives and found is not None and found[0] > 0
        if found is None:
            # The service heard so late of this run that it had forgotten the results. What is made
            # of zeros is overwritten by another worker's state.
            self.lost = True
            return 0
        used, total = found
        self._used_slices += used
        self._slices += total
        return used

    def _memory(self, specs: Sequence[TensorSpec]) -> list[Output]:
        """Returns one output per spec; a dense one is uninitialized, contiguous and aligned."""
        for block in self._blocks:
            if block.specs is specs and block.is_unused:
                return block.outputs()
        block = _Block(specs)
        self._blocks = [*self._blocks[1 - _MOST_BLOCKS :], block]
        return block.outputs()


def zeros(plan: ExchangePlan) -> list[np.ndarray]:
    """Returns an exchange's values of a worker that has none, as the graph gives them."""
    found: list[np.ndarray] = []
    for spec in (plan.specs[t] for bucket in plan.buckets for t in bucket.tensors):
        if spec.by_rows:
            found += [np.zeros(1, np.int64), np.zeros((1, *spec.shape[1:]), spec.dtype)]
        else:
            found.append(np.zeros(spec.shape, spec.dtype))
    return found


def _by_number(
    plan: ExchangePlan, buckets: Sequence[Bucket], arrays: Sequence[np.ndarray]
) -> dict[int, np.ndarray | Rows]:
    found: dict[int, np.ndarray | Rows] = {}
    remaining = iter(arrays)
    for tensor in (t for bucket in buckets for t in bucket.tensors):
        array = next(remaining)
        if plan.specs[tensor].by_rows:
            values = next(remaining)
            # NumPy cannot infer the width of zero rows.
            width = int(np.prod(values.shape[1:]))
            array = Rows(array.astype(np.int64), values.reshape(len(array), width))
        found[tensor] = array
    return found


class RunTimeline:
    """Records when a worker computed, and when it applied which results.

    TensorFlow does not tell when an update is over. It is taken to end when the next bucket is
    asked for, or the run.
    """

    def __init__(self, timeline: Timeline | None) -> None:
        self._timeline = timeline
        self._applying: tuple[int, int, float] | None = None

    def computed(self, run: int, begun_at: float) -> None:
        if self._timeline is not None:
            now = time.monotonic()
            self._timeline.record(f"run {run}", "compute", begun_at, now, run=run)

    def applies(self, run: int, bucket: Bucket | None = None) -> None:
        self.applied()
        if self._timeline is not None:
            priority = bucket.slices[0].priority if bucket is not None and bucket.slices else 0
            self._applying = (run, priority, time.monotonic())

    def applied(self) -> None:
        if self._applying is not None:
            (run, priority, began), self._applying = self._applying, None
            now = time.monotonic()
            self._timeline.record(f"update {run}", "apply", began, now, run=run, priority=priority)
