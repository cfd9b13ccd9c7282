"""What is different in the graph if workers contribute the microbatches that they have finished."""

import collections
import functools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.cutoff.policies.compute_threshold import ComputeThreshold, is_begun
from tf_syncdist.training.runtime.controller import Mode, RunController, remember_first_error
from tf_syncdist.training.runtime.interfaces import StepSite
from tf_syncdist.training.step.step_tracing import StepTracer
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.step.update import UpdateSequence
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.transport.session.session import Session

# A clock that does not advance yields 0, which stands for a microbatch that was left out.
_LEAST_SECONDS = 1e-6


class Microbatches:
    """Decides how many microbatches of a round a worker computes.

    With its gradients every worker gives a *record* of how long its microbatches took, into a row
    of its own. So their sum tells all workers how much of everybody's work is in the update, and
    all choose the same threshold for the next round.

    Attributes:
        used: int64, [num_workers]. How many microbatches of each worker updates were made of,
        possible: and of how many they could have been.
    """

    def __init__(self, worker: int, num_workers: int) -> None:
        self.used = np.zeros(num_workers, np.int64)
        self.possible = np.zeros(num_workers, np.int64)
        self._worker = worker
        self._policy = ComputeThreshold()
        self._threshold = math.inf
        self._seconds: list[float] = []
        self._is_over = False
        # When the last run ended; NaN if there was something else to do since.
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
        """The time until the next microbatch does not count."""
        self._since = math.nan

    def forget(self) -> None:
        """What was computed for this round belongs to no update."""
        self._seconds = []
        self._since = math.nan

    def give(self, now: float, microbatches: int) -> np.ndarray:
        """Returns this worker's record of a round.

        It is float64, [num_workers, 2 + microbatches], and has in this worker's row 1, by how much
        the round before was longer than its computing, and the seconds that each microbatch took.
        """
        self._sent_at = now
        record = np.zeros((len(self.used), 2 + microbatches))
        seconds = self._seconds[-microbatches:]
        record[self._worker, : 2 + len(seconds)] = [1, self._overhead, *seconds]
        return record

    def take(self, record: np.ndarray) -> float:
        """Learns from the records of all workers; with several optimizers, from the first ones.

        `record` is their sum, perhaps multiplied by something. Returns by what the mean
        contribution is to be multiplied to be the mean over the microbatches that were used.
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
        """Ends a round if the records of all workers have come."""
        if not self._is_over:
            return
        self._seconds = []
        self._is_over = False
        self._overhead = now - self._sent_at
        self._since = now


class PartialController(RunController):
    """Takes a worker through runs of which each is a microbatch.

    To the graph a microbatch that is left out is a replay: the optimizer accumulates zeros. If the
    round ends with it, what was accumulated before is exchanged as always.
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

    def begin(self, site: StepSite, *shares: float) -> Mode:
        mode = super().begin(site, *shares)
        self._is_computing = False
        self._microbatches = self._by_optimizers[tuple(id(o) for o, _ in site.updates)]
        if mode is Mode.SKIP:
            self._microbatches.forget()
        if mode is not Mode.COMPUTE or not self._exchanges.gives:
            return mode
        is_worth = self._microbatches.begin(self._clock())
        if not is_worth and site.unlike_replay:
            self.say_once(f"`partial` leaves no microbatch out here, because {site.unlike_replay}")
        self._is_computing = is_worth or bool(site.unlike_replay) or site.outputs is None
        if not self._is_computing:
            # It still gives what was accumulated before.
            self._mode = Mode.REPLAY
        return self._mode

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

    def finish(self, site: StepSite, outputs: Sequence[np.ndarray] | None) -> None:
        self._end_microbatch()
        self._microbatches.end_round(self._clock())
        super().finish(site, outputs)

    def settle(self) -> None:
        if not self.is_running:
            for known in self._by_optimizers.values():
                known.pause()
        super().settle()

    def _end_microbatch(self) -> None:
        if self._is_computing:
            self._is_computing = False
            self._microbatches.end(self._clock())


class _AccumulatingUpdates(UpdateSequence):
    """Remembers how many microbatches the optimizer has that is about to exchange its gradients."""

    microbatches: int | None = None

    def begin(self, optimizer: Any, gradients: list, variables: Sequence[Any] = ()) -> list:
        steps = getattr(optimizer, "gradient_accumulation_steps", None)
        if not steps:
            raise ValueError(
                "Expected an optimizer that accumulates gradients for partial=True, because a "
                "worker contributes the microbatches that it has finished. "
                f"Received: gradient_accumulation_steps={steps} in {type(optimizer).__name__}. "
                "Give the optimizer gradient_accumulation_steps=8, for instance, and `fit` an "
                "eighth of the batch size; or leave `partial` out."
            )
        self.microbatches = steps
        return super().begin(optimizer, gradients, variables)


class PartialTracer(StepTracer):
    """Turns `strategy.run(fn)` into steps of which each is a microbatch."""

    controller: PartialController
    update_class = _AccumulatingUpdates
    updates: _AccumulatingUpdates
    may_reduce_gradients = False

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.may_exchange = False

    def keep_in_lockstep(self) -> None:
        super().all_reduce(tf.distribute.ReduceOp.SUM, [tf.zeros([1])])

    def all_finite(self, optimizer: object, finite: tf.Tensor) -> tf.Tensor:
        raise ValueError(
            "Expected an optimizer without loss scaling for partial=True, because with it workers "
            "wait for one another after every microbatch. Received: a LossScaleOptimizer, which "
            "Keras also makes for the dtype policy 'mixed_float16'. Use 'mixed_bfloat16'."
        )

    def all_reduce(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list:
        microbatches, self.updates.microbatches = self.updates.microbatches, None
        if microbatches is None:
            raise ValueError(
                "Expected no other exchange than that of a Keras optimizer for partial=True, "
                "because workers leave out different microbatches. Received: an `all_reduce` of "
                f"{len(values)} value(s) in the training function. Leave it or `partial` out."
            )
        give, take = self.controller.give_record, self.controller.take_record
        with tf.control_dependencies(None if tf.executing_eagerly() else values):
            like = tf.TensorSpec((self.strategy.num_workers, 2 + microbatches), tf.float64)
            (record,) = adapter.call_python(lambda: give(microbatches), [], [like])
        *sums, records = super().all_reduce(reduce_op, [*values, record])
        (factor,) = adapter.call_python(take, [records], [tf.TensorSpec((), tf.float64)])
        return [s * tf.cast(factor, s.dtype) for s in sums]

    def _replay_exchange(
        self, site: TracedStep, number: int, wire: Sequence[tf.Tensor]
    ) -> list[tf.Tensor]:
        # A worker that leaves a microbatch out contributes what it has accumulated before. One that
        # is late is kept from giving anything by its controller.
        return self._exchange(site, wire)
