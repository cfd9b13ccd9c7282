"""Implements `partial=True`, where a slow worker contributes the microbatches it has finished."""

import collections
import functools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.cutoff.policies.compute_threshold import ComputeThreshold, is_begun
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.interfaces import StepRecord
from tf_syncdist.step.runtime.step_driver import remember_first_error
from tf_syncdist.step.runtime.step_machine import Mode, Signal
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.step.update import UpdateSequence
from tf_syncdist.tf_internals import graph_adapter
from tf_syncdist.transport.session.session import Session

# Minimum recorded duration, because 0 marks a skipped microbatch.
_LEAST_SECONDS = 1e-6


class Microbatches:
    """Decides how many microbatches of a round a worker computes.

    With its gradients, each worker sends a *record*: a matrix with its microbatch times in its own
    row. From the summed records, all workers learn how many microbatches the update contains, and
    compute the same time threshold for the next round.

    Attributes:
        used: int64, [num_workers]. The number of each worker's microbatches included in updates.
        possible: The same count if no microbatch had been skipped.
    """

    def __init__(self, worker: int, num_workers: int) -> None:
        self.used = np.zeros(num_workers, np.int64)
        self.possible = np.zeros(num_workers, np.int64)
        self._worker = worker
        self._policy = ComputeThreshold()
        self._threshold = math.inf
        self._seconds: list[float] = []
        self._is_over = False
        # When the last microbatch ended; NaN while timing is paused.
        self._since = math.nan
        self._sent_at = self._overhead = 0.0

    def begin(self, now: float) -> bool:
        if math.isnan(self._since):
            self._since = now
        elapsed = sum(self._seconds) + now - self._since
        return bool(is_begun(len(self._seconds), elapsed, self._threshold))

    def end(self, now: float) -> None:
        self._seconds.append(max(now - self._since, _LEAST_SECONDS))
        self._since = now

    def pause(self) -> None:
        """Pauses timing until the next microbatch begins."""
        self._since = math.nan

    def forget(self) -> None:
        """Discards this round's microbatch times, because no update will include that work."""
        self._seconds = []
        self._since = math.nan

    def give(self, now: float, microbatches: int) -> np.ndarray:
        """Returns this worker's timing record for the round.

        The record is float64, [num_workers, 2 + microbatches]. This worker's row holds 1, the
        previous round's communication overhead, and the duration of each microbatch in seconds.
        """
        self._sent_at = now
        record = np.zeros((len(self.used), 2 + microbatches))
        seconds = self._seconds[-microbatches:]
        record[self._worker, : 2 + len(seconds)] = [1, self._overhead, *seconds]
        return record

    def take(self, record: np.ndarray) -> float:
        """Updates the time threshold from all workers' timing records, once per round.

        Args:
            record: The sum of the workers' records, possibly scaled by a constant.

        Returns:
            The factor that turns the mean gradient into the mean over the computed microbatches.
        """
        there = record[:, 0] > 0
        rows = record[there] / record[there, :1]
        seconds = np.full((len(record), record.shape[1] - 2), np.nan)
        seconds[there] = np.where(rows[:, 2:] > 0, rows[:, 2:], np.nan)
        used = (~np.isnan(seconds)).sum(axis=1)
        possible = there * seconds.shape[1]
        is_first, self._is_over = not self._is_over, True
        if not used.any():
            return 0.0
        if is_first:
            self.used += used
            self.possible += possible
            # The last worker to send waits least.
            self._policy.observe(seconds, float(rows[:, 1].min()))
            self._threshold = self._policy.plan()
        return float(possible.sum() / used.sum())

    def end_round(self, now: float) -> None:
        """Resets the timing for the next round, if `take` has received this round's records."""
        if not self._is_over:
            return
        self._seconds = []
        self._is_over = False
        self._overhead = now - self._sent_at
        self._since = now


class PartialController(RunController):
    """The step controller for `partial=True`, where each step is one microbatch.

    A skipped microbatch runs as a replay in which the optimizer accumulates zeros. If it is the
    last of its round, the gradients accumulated so far are all-reduced as usual.
    """

    def __init__(self, session: Session, *args: Any, **options: Any) -> None:
        super().__init__(session, *args, **options)
        config = session.config
        # Optimizers that take turns have rounds of their own.
        self._by_optimizers: dict[tuple[int, ...], Microbatches] = collections.defaultdict(
            functools.partial(Microbatches, config.worker, config.num_workers)
        )
        self._microbatches = self._by_optimizers[()]
        self._is_computing = False

    def begin(self, traced_step: StepRecord, *shares: float) -> Mode:
        mode = super().begin(traced_step, *shares)
        self._is_computing = False
        self._microbatches = self._by_optimizers[tuple(id(o) for o, _ in traced_step.updates)]
        if mode is Mode.SKIP:
            self._microbatches.forget()
        if mode is not Mode.COMPUTE or not self.step.contributes:
            return mode
        is_worth = self._microbatches.begin(self._clock())
        if not is_worth and traced_step.unlike_replay:
            self.notices.say_once(
                "`partial=True` cannot skip microbatches on slow workers, because "
                f"{traced_step.unlike_replay}"
            )
        self._is_computing = (
            is_worth or bool(traced_step.unlike_replay) or traced_step.outputs is None
        )
        return mode if self._is_computing else self.handle(Signal.OMIT).mode

    def give_record(self, microbatches: int) -> list[np.ndarray]:
        with remember_first_error(self):
            self._end_microbatch()
            return [self._microbatches.give(self._clock(), microbatches)]

    def take_record(self, record: np.ndarray) -> list[np.ndarray]:
        with remember_first_error(self):
            return [np.array(self._microbatches.take(record))]

    def used_work(self) -> tuple[float, ...]:
        used = sum(known.used for known in self._by_optimizers.values())
        possible = sum(known.possible for known in self._by_optimizers.values())
        return tuple(np.where(possible, used / np.maximum(possible, 1), 1.0).tolist())

    def finish(self, traced_step: StepRecord, outputs: Sequence[np.ndarray] | None) -> None:
        self._end_microbatch()
        self._microbatches.end_round(self._clock())
        super().finish(traced_step, outputs)

    def _on_settle(self) -> None:
        if not self.step.is_running:
            for known in self._by_optimizers.values():
                known.pause()

    def _end_microbatch(self) -> None:
        if self._is_computing:
            self._is_computing = False
            self._microbatches.end(self._clock())


class _AccumulatingUpdates(UpdateSequence):
    """Records `gradient_accumulation_steps` of the optimizer whose all-reduce comes next."""

    microbatches: int | None = None

    def begin(self, optimizer: Any, gradients: list, variables: Sequence[Any] = ()) -> list:
        steps = getattr(optimizer, "gradient_accumulation_steps", None)
        if not steps:
            raise ValueError(
                "partial=True requires gradient accumulation, because each worker contributes the "
                f"microbatches that it has finished. Received: gradient_accumulation_steps={steps} "
                f"in {type(optimizer).__name__}. For example, pass gradient_accumulation_steps=8 "
                "to the optimizer and divide the batch size by 8, or remove `partial`."
            )
        self.microbatches = steps
        return super().begin(optimizer, gradients, variables)


class PartialTracer(StepTracer):
    """Traces each `strategy.run(fn)` as one microbatch, and all-reduces timings with gradients."""

    controller: PartialController
    update_class = _AccumulatingUpdates
    updates: _AccumulatingUpdates

    def keep_in_lockstep(self) -> None:
        super().all_reduce(tf.distribute.ReduceOp.SUM, [tf.zeros([1])])

    def all_finite(self, optimizer: object, finite: tf.Tensor) -> tf.Tensor:
        raise ValueError(
            "partial=True cannot be combined with loss scaling, which synchronizes the workers "
            "after every microbatch. Received: a LossScaleOptimizer, which Keras also creates for "
            "the dtype policy 'mixed_float16'. Use 'mixed_bfloat16'."
        )

    def all_reduce(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list:
        microbatches, self.updates.microbatches = self.updates.microbatches, None
        if microbatches is None:
            raise ValueError(
                "partial=True supports only the all-reduce of a Keras optimizer, because workers "
                f"skip different microbatches. Received: an `all_reduce` of {len(values)} value(s) "
                "in the training function. Remove that call or `partial`."
            )
        give, take = self.controller.give_record, self.controller.take_record
        with tf.control_dependencies(None if tf.executing_eagerly() else values):
            like = tf.TensorSpec((self.strategy.num_workers, 2 + microbatches), tf.float64)
            (record,) = graph_adapter.call_python(lambda: give(microbatches), [], [like])
        *sums, records = super().all_reduce(reduce_op, [*values, record])
        (factor,) = graph_adapter.call_python(take, [records], [tf.TensorSpec((), tf.float64)])
        return [s * tf.cast(factor, s.dtype) for s in sums]

    def _replay_exchange(
        self, traced_step: TracedStep, number: int, wire: Sequence[tf.Tensor]
    ) -> list[tf.Tensor]:
        # A worker that skips a microbatch still contributes its accumulated gradients. If the
        # worker is late, its controller suppresses the contribution.
        return self.ops.exchange(traced_step, wire)
