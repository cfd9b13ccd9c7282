"""Sends a step's values and receives their sums, and passes the outcomes to the state machine."""

import copy
import dataclasses
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import numpy as np

from tf_syncdist.balancing.proportions import survivors_of
from tf_syncdist.errors import NonFiniteGradientError
from tf_syncdist.observability.timeline import Timeline
from tf_syncdist.propagation.rows import RowCollector, Rows
from tf_syncdist.propagation.slices import Bucket, ExchangePlan, TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.increments import Increments
from tf_syncdist.step.runtime.nan_origin import NanOrigin
from tf_syncdist.step.runtime.pass_sums import PassSums, Values
from tf_syncdist.step.runtime.step_driver import IncompleteRound
from tf_syncdist.step.runtime.step_machine import (
    Deferred,
    Event,
    Incomplete,
    Received,
    Signal,
    Step,
)
from tf_syncdist.step.runtime.step_reports import StepReports
from tf_syncdist.transport.session.results import Output
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.wire.message_socket import SMALL_BYTES

POLICIES = ("pass", "drop", "error")

_ALIGNMENT = 64
_MAX_BLOCKS = 8


def padded_bytes(nbytes: int) -> int:
    """Returns the space that a sum takes, so that the next one starts at a cache line."""
    return -(-nbytes // _ALIGNMENT) * _ALIGNMENT


class _Block:
    """Memory for the sums of an all-reduce, which is reused once TensorFlow has released them.

    TensorFlow adopts an array without a copy if it starts at a cache line. Fresh memory costs as
    much as a copy, because the system clears each page at its first use.
    """

    def __init__(self, specs: Sequence[TensorSpec]) -> None:
        self.specs = specs
        specs = [spec for spec in specs if not spec.by_rows]
        sizes = [np.dtype(s.dtype).itemsize * s.elements for s in specs]
        starts = np.cumsum([0, *map(padded_bytes, sizes)]).tolist()
        memory = np.empty(starts[-1] + _ALIGNMENT, np.uint8)
        skip = -memory.ctypes.data % _ALIGNMENT
        self.arrays = [
            memory[skip + start : skip + start + size].view(spec.dtype).reshape(spec.shape)
            for start, size, spec in zip(starts, sizes, specs, strict=False)
        ]
        # A view of an array refers to the memory, and any other user to the array.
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


def first_nonfinite(tensors: Mapping[int, np.ndarray | Rows]) -> int | None:
    for number in sorted(tensors):
        tensor = tensors[number]
        if not np.isfinite(tensor.values if isinstance(tensor, Rows) else tensor).all():
            return number
    return None


@dataclasses.dataclass
class Refusal:
    """An execution that sends zeros, marked as `TOO_LARGE`, to the round's open all-reduce.

    Attributes:
        to_skip: How many of its all-reduces a failed execution has already completed.
        is_sent: Whether the round is certain to be repeated, or has closed without this worker.
    """

    to_skip: int = 0
    is_sent: bool = False


class _Contribution(NamedTuple):
    """What this worker has sent for the only all-reduce of a step."""

    step: int
    plan: ExchangePlan
    values: Values
    weight: float | None


class StepExchanges:
    """Holds the buffers of the all-reduce in progress. `handle` is the state machine's driver.

    Attributes:
        nonfinite_rounds: The number of steps whose values were not finite.
        last_plans: The all-reduces of the last step that had any.
        blocked_step: The step that is waiting for a result, if its round waits for absent workers.
        refusal: If set, this execution of the graph only says that the worker's part is too large.
        wait_seconds: The total time that this worker has waited to send values, or for sums.
    """

    def __init__(
        self,
        session: Session,
        nonfinite: str,
        reports: StepReports,
        handle: Callable[[Event], Step],
        increments: Increments,
    ) -> None:
        self._increments = increments
        self.nonfinite_rounds, self.wait_seconds = 0, 0.0
        self.last_plans: list[ExchangePlan] = []
        self._session, self._nonfinite = session, nonfinite
        self._reports, self._handle = reports, handle
        self._nan_origin = NanOrigin(session.config.worker)
        self._blocks: list[_Block] = []
        self.blocked_step: Step | None = None
        self.refusal: Refusal | None = None
        self._pass_sums = PassSums()
        # The tensors of a deferrable update that were complete in an earlier attempt. Some workers
        # may have applied them already, so all must keep them.
        self._kept: dict[int, Output] = {}
        self._kept_step = -1
        # It stays until its round is complete, so that a repetition need not compute it again.
        self._own: _Contribution | None = None
        # The step whose deferred increments have been received ahead of its update, with the
        # result of that wait.
        self._early: tuple[tuple[int, int], tuple[int, int] | None] | None = None
        self.reset()

    def begin_attempt(self, step: Step) -> None:
        self.reset()
        self._pass_sums.clear()
        if self._own is not None and self._own.step == step.number and not step.attempt.is_repeat:
            self._own = None
        is_survivor = self._session.config.worker in step.attempt.survivors
        if is_survivor and self._own is not None and self.has_own_values(step.number):
            self._pass_sums.begin_with(*self._own[1:])

    def has_own_values(self, step: int) -> bool:
        """Returns whether this worker still has all that it sent in a step's first attempt."""
        own = self._own
        return own is not None and own.step == step and len(own.values) == len(own.plan.specs)

    def release_own_values(self) -> None:
        self._own = None

    def reset(self) -> None:
        """Prepares for the next all-reduce."""
        self._weight: float | None = None
        self._collected: dict[int, np.ndarray | Rows] = {}
        # The buckets that have been sent, and those of them that a failed attempt has sent.
        self._sent: list[Bucket] = []
        self._sent_earlier: list[Bucket] = []
        # The buffers into which the session already receives the result, and their plan.
        self._awaited: tuple[ExchangePlan, list[Output]] | None = None

    def set_weight(self, weight: float) -> None:
        self._weight = weight

    def retry(self) -> None:
        """Continues the all-reduce in progress with the values of another attempt at the step."""
        self._sent_earlier = list(self._sent)

    def send(
        self,
        step: Step,
        used: ExchangePlan,
        plan: ExchangePlan,
        buckets: Sequence[Bucket],
        arrays: Sequence[np.ndarray],
        increments: np.ndarray | None = None,
    ) -> None:
        """Takes the values of some buckets of `plan`, and sends the complete buckets of `used`.

        If `used` carries `increments`, they must come with the last buckets.
        """
        refusal, on_absence = self.refusal, step.attempt.on_absence
        if not step.contributes or step.site is None or (refusal and refusal.to_skip):
            return
        session, site, index = self._session, step.site, step.sums.all_reduces
        tensors, weight = _by_number(plan, buckets, arrays), self._weight
        if refusal:
            empty, on_absence = _by_number(plan, plan.buckets, zeros(plan)), pb.TOO_LARGE
            tensors = {number: empty[number] for number in tensors}
        elif step.only_collects or self._pass_sums:
            tensors, weight = self._pass_sums.add(plan, tensors, weight, step.only_collects)
        if step.only_collects:
            return
        if self._nonfinite != "pass" and not step.sums.is_withholding:
            step = self._check_finite(step, tensors)
        gradients = tensors
        if on_absence == pb.REPEAT and not index:
            if self._own is None or self._own.step != step.number:
                self._own = _Contribution(step.number, plan, {}, weight)
            self._own.values.update(tensors)
        if used is not plan:
            before = set(self._collected)
            gradients = self._collected = self._collected | tensors
            tensors = gradients if increments is None else gradients | {len(plan.specs): increments}
            buckets = [
                b
                for b in used.buckets
                if not before.issuperset(b.tensors) and tensors.keys() >= set(b.tensors)
            ]
        buckets = [bucket for bucket in buckets if bucket not in self._sent_earlier]
        self._sent += buckets
        if refusal and buckets:
            refusal.is_sent = True
        if session.exchanges_of(step.number) is not None:
            self._handle(Signal.LATE)
            return
        if self._awaited is None and sum(used.nbytes) > SMALL_BYTES:
            self._awaited = (used, self._allocate(used.specs))
            session.expect(step.number, index, *self._awaited)
        sent = {} if step.sums.is_withholding else tensors
        started = time.monotonic()
        session.send(step.number, index, used, sent, buckets, weight, on_absence)
        self._count_wait(started)
        checked = gradients if sent else {}
        if warning := self._nan_origin.on_sent(step.number, site, index, checked, len(plan.specs)):
            session.on_warning(warning)

    def end_pass(self, plan: ExchangePlan) -> list[np.ndarray]:
        """Ends an all-reduce whose values were only collected, and returns zeros for its sums."""
        self._pass_sums.add_weight(plan, self._weight)
        self._weight = None
        return as_arrays(self._allocate(plan.specs), is_lost=True)

    def receive(
        self, step: Step, plan: ExchangePlan, in_place: bool = True, is_deferrable: bool = False
    ) -> list[np.ndarray]:
        """Ends the all-reduce in progress, and returns its sums.

        Large sums may stay `in_place` in shared memory. All other dense ones follow each other in
        one block. It `is_deferrable` if other workers may apply it bucket by bucket.

        Raises:
            IncompleteRound: If the step must be repeated.
        """
        if self.refusal and self.refusal.to_skip:
            self.refusal.to_skip -= 1
            return as_arrays(of_graph(plan, self._allocate(plan.specs)), is_lost=True)
        results, index = self._end(step, plan), step.sums.all_reduces
        shared: dict[int, np.ndarray] | None = {} if in_place else None
        slices = self._wait(step, index, plan, results, in_place=shared)
        for tensor, array in (shared or {}).items():
            results[tensor] = array
        is_lost = self._handle(Received(slices)).sums.is_lost
        keeps = is_deferrable and step.is_layered
        if not is_lost and self._lacking(step, index, results, range(len(results)), keeps):
            self._end_attempt(step, index, results, keeps)
        if plan.increments_bucket is not None and not is_lost:
            self._increments.receive(step.number, results[-1])
        results = of_graph(plan, results)
        self._nan_origin.on_result(step.number, results, range(len(results)))
        return as_arrays(results, is_lost)

    def defer(self, step: Step, plan: ExchangePlan, settings: Sequence[np.ndarray]) -> None:
        """Ends the step's last all-reduce without waiting; `receive_part` returns its sums."""
        # TensorFlow may reuse the memory of the settings.
        self._handle(Deferred(plan, self._end(step, plan), list(map(np.array, settings))))

    def receive_part(self, previous: Step, number: int, applied: int) -> list[np.ndarray]:
        """Returns the sums in one bucket of a deferred update. The last bucket comes first.

        Raises:
            IncompleteRound: If that step must be repeated, although `applied` buckets are applied.
        """
        assert previous.sums.deferred is not None
        (plan, results, *_), is_lost = previous.sums.deferred, previous.sums.is_lost
        bucket, index = plan.buckets[number], previous.sums.all_reduces - 1
        has_increments = number == plan.increments_bucket
        tensors = bucket.tensors[:-1] if has_increments else bucket.tensors
        if not is_lost:
            slices = self._wait_for_bucket(previous, number)
            keeps = previous.is_layered
            if slices and self._lacking(previous, index, results, bucket.tensors, keeps):
                # The decision needs the contributors to all slices.
                if all(self._wait_for_bucket(previous, other) for other in range(number)):
                    self._end_attempt(previous, index, results, keeps, applied)
                slices = None
            self._handle(Received(slices, is_deferred=True))
            self._nan_origin.on_result(previous.number, results, tensors)
            is_lost = slices is None
        if has_increments and not is_lost:
            self._increments.receive(previous.number, results[-1])
        return as_arrays([results[t] for t in tensors], is_lost)

    def receive_increments(self, previous: Step) -> bool:
        """Waits for the increments of a deferred step alone; returns whether they are complete."""
        assert previous.sums.deferred is not None
        (plan, results, *_), index = previous.sums.deferred, previous.sums.all_reduces - 1
        if plan.increments_bucket is None or previous.attempt.is_repeat:
            return False
        slices = self._wait_for_bucket(previous, plan.increments_bucket)
        self._early = (previous.number, index), slices
        if slices is None or self._session.exchanges.incomplete(previous.number, index):
            return False
        self._increments.receive(previous.number, results[-1])
        return True

    def may_be_incomplete(self, previous: Step, number: int) -> bool:
        """Returns whether the buckets that follow one in a deferred update may yet lack a share."""
        assert previous.sums.deferred is not None
        if previous.attempt.on_absence != pb.REPEAT or previous.sums.is_lost:
            return False
        plan, index = previous.sums.deferred.plan, previous.sums.all_reduces - 1
        rest = (part for bucket in plan.buckets[:number] for part in bucket.slices)
        return not self._session.exchanges.are_complete(previous.number, index, rest)

    def _wait_for_bucket(self, previous: Step, number: int) -> tuple[int, int] | None:
        assert previous.sums.deferred is not None
        (plan, results, *_), index = previous.sums.deferred, previous.sums.all_reduces - 1
        is_early = self._early is not None and self._early[0] == (previous.number, index)
        if self._early is not None and is_early and number == plan.increments_bucket:
            return self._early[1]
        return self._wait(previous, index, plan, results, plan.buckets[number].slices)

    def _lacking(
        self, step: Step, index: int, results: list[Output], tensors: Iterable[int], keeps: bool
    ) -> set[int]:
        """Replaces some tensors by their kept sums; returns the others that are incomplete."""
        incomplete = self._session.exchanges.incomplete(step.number, index)
        lacking = {span.tensor for part, _ in incomplete for span in part.spans}
        if keeps and self._kept_step == step.number:
            for tensor in self._kept.keys() & tensors:
                results[tensor] = self._kept[tensor]
            return lacking - self._kept.keys()
        if step.number > self._kept_step:
            self._kept = {}
        return lacking

    def _end_attempt(
        self, step: Step, index: int, results: list[Output], keeps: bool, applied: int | None = None
    ) -> NoReturn:
        if keeps:
            every = range(len(results))
            lacking = self._lacking(step, index, results, every, keeps)
            # A copy, because the aggregator may reuse its memory.
            self._kept = {t: copy.deepcopy(results[t]) for t in every if t not in lacking}
            self._kept_step = step.number
        headers = [header for _, header in self._session.exchanges.incomplete(step.number, index)]
        survivors = survivors_of([header.contributors for header in headers])
        is_too_large = any(header.absence == pb.TOO_LARGE for header in headers)
        self._handle(Incomplete(survivors, is_too_large, applied))
        raise IncompleteRound

    def _check_finite(self, step: Step, tensors: Mapping[int, np.ndarray | Rows]) -> Step:
        index, tensor = step.sums.all_reduces, first_nonfinite(tensors)
        if tensor is None:
            return step
        self.nonfinite_rounds += not step.sums.is_nonfinite
        if self._nonfinite == "error":
            name = step.site and step.site.name_of(index, tensor)
            variable = f" (variable {name!r})" if name else ""
            raise NonFiniteGradientError(
                f"The gradients contain NaN or Inf in tensor {tensor}{variable} of all-reduce "
                f"{index} in step {step.number} on worker {self._session.config.worker}, and "
                'nonfinite="error" is set. Check the input of that step and the learning rate, or '
                'use nonfinite="drop" to discard such gradients and continue.'
            )
        return self._handle(Signal.NONFINITE)

    def _end(self, step: Step, plan: ExchangePlan) -> list[Output]:
        """Returns the buffers for the sums of the all-reduce in progress."""
        awaited = self._awaited
        self.reset()
        self.last_plans[step.sums.all_reduces :] = [plan]
        if awaited is not None and awaited[0] is plan:
            return awaited[1]
        return self._allocate(plan.specs)

    def _wait(self, step: Step, *args: Any, **kwargs: Any) -> tuple[int, int] | None:
        session, started = self._session, time.monotonic()
        kwargs["awaits_absent"] = step.attempt.on_absence == pb.WAIT
        self.blocked_step = step if kwargs["awaits_absent"] else None
        try:
            slices = session.receive(step.number, *args, **kwargs)
        finally:
            self.blocked_step = None
        self._count_wait(started)
        return slices

    def _count_wait(self, started: float) -> None:
        seconds = time.monotonic() - started
        self._reports.add_times(waited=seconds)
        self.wait_seconds += seconds

    def _allocate(self, specs: Sequence[TensorSpec]) -> list[Output]:
        """Returns one output per spec; a dense one is uninitialized, contiguous and aligned."""
        for block in self._blocks:
            if block.specs is specs and block.is_unused:
                return block.outputs()
        block = _Block(specs)
        self._blocks = [*self._blocks[1 - _MAX_BLOCKS :], block]
        return block.outputs()


def of_graph(plan: ExchangePlan, outputs: list[Output]) -> list[Output]:
    """Returns the sums of an all-reduce without those of its increments."""
    return outputs if plan.increments_bucket is None else outputs[:-1]


def as_arrays(outputs: Sequence[Output], is_lost: bool = False) -> list[np.ndarray]:
    """Returns sums as the graph takes them: a sparse one as its indices, then its rows."""
    arrays: list[np.ndarray] = []
    for output in outputs:
        arrays.extend(output.result() if isinstance(output, RowCollector) else [output])
    # A peer's state will overwrite the update that the graph computes from these zeros.
    return [np.zeros_like(array) for array in arrays] if is_lost else arrays


def zeros(plan: ExchangePlan) -> list[np.ndarray]:
    """Returns the contribution of a worker without examples, in the graph's format."""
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
        found[tensor] = array = next(remaining)
        if plan.specs[tensor].by_rows:
            values = next(remaining)
            # NumPy cannot infer the width of zero rows.
            width = int(np.prod(values.shape[1:]))
            found[tensor] = Rows(array.astype(np.int64), values.reshape(len(array), width))
    return found


class StepTimeline:
    """Records when a worker computed, and when it applied which sums.

    TensorFlow does not report the end of an update, so the next request for sums counts as its end.
    """

    def __init__(self, timeline: Timeline | None) -> None:
        self._timeline = timeline
        self._applying: tuple[int, int, float] | None = None

    def computed(self, run: int, begun_at: float) -> None:
        if self._timeline is not None:
            self._timeline.record(f"run {run}", "compute", begun_at, time.monotonic(), run=run)

    def applies(self, run: int, bucket: Bucket | None = None) -> None:
        self.applied()
        if self._timeline is not None:
            priority = bucket.slices[0].priority if bucket is not None and bucket.slices else 0
            self._applying = (run, priority, time.monotonic())

    def applied(self) -> None:
        if self._timeline is not None and self._applying is not None:
            (run, priority, began), self._applying = self._applying, None
            now = time.monotonic()
            self._timeline.record(f"update {run}", "apply", began, now, run=run, priority=priority)
