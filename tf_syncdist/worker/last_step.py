"""Finds the last completed step of a worker that has lost its job, so that it can be saved.

The loss usually interrupts a step that waits for its first sums. That step has not updated the
weights, but may have advanced counters, which are therefore noted before each step. Its effects
on this worker's metrics, random generators and batch statistics remain, because a checkpoint
lacks those of the other workers anyway. If the state may be partly updated, nothing is saved.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.errors import (
    AggregatorUnreachableError,
    ServiceError,
    SyncDistError,
    WaitTimeoutError,
)
from tf_syncdist.step.runtime.hook_position import Hook, HookPosition
from tf_syncdist.step.runtime.step_machine import Phase, Step
from tf_syncdist.tf_internals import variable_adapter, variables
from tf_syncdist.worker.decisions import LocalDecisions
from tf_syncdist.worker.worker import Worker

# A step copies the variables that are noted, so larger or more numerous ones would slow it down.
_MAX_NOTED_VALUES, _MAX_NOTED_VARIABLES = 2**14, 16


class Progress(NamedTuple):
    """The position at which training can resume; see `Checkpoint`."""

    epoch: int
    step: int
    is_in_step: bool = False


class _StepStart(NamedTuple):
    """The beginning of a step, or of several with `steps_per_execution`.

    Attributes:
        run: How many steps the job had completed.
        position: The latest hook.
        before: How many steps of the epoch were complete.
        after: How many will be complete afterwards.
        can_undo: Whether the script has no state that the step may have changed.
        values: Those of the noted variables, if they suffice to undo the step.
    """

    run: int
    position: HookPosition
    before: int
    after: int
    can_undo: bool
    values: list[tf.Tensor] | None


class LastStep:
    """Follows the steps of one training. Outside of a synchronous job, it is idle.

    Args:
        worker: This worker; `None` unless all workers hold one model.
        decisions: Those of the training.
        saved: Returns the Keras variables that a checkpoint holds.
    """

    def __init__(
        self,
        worker: Worker | None,
        decisions: LocalDecisions,
        saved: Callable[[], Iterable[Any]],
    ) -> None:
        self._worker = worker if worker is not None and worker.has_rounds else None
        self._decisions, self._saved = decisions, saved
        self._start: _StepStart | None = None
        self._noted: list[tf.Variable] | None = None
        self._is_small = False

    def begin_step(self, before: int, after: int, can_undo: bool = True) -> None:
        """Call it after the script's hooks. The first two arguments are those of `_StepStart`."""
        if self._worker is None:
            return
        controller, values = self._worker.controller, None
        if self._noted is None and controller.step.site is not None:
            self._choose_variables(self._worker)
        if can_undo and self._is_small and controller.step.previous is None:
            copies = [variable_adapter.components(v)[0] for v in self._noted or ()]
            values = variable_adapter.CopyReader(copies)()
        if (position := controller.state.position) is not None:
            self._start = _StepStart(controller.run, position, before, after, can_undo, values)

    def _choose_variables(self, worker: Worker) -> None:
        scalars = [v.value for v in self._saved() if not (len(v.shape) or v.trainable)]
        written = [v for v in worker.epochs.kept if not variables.is_batch_statistic(v)]
        self._noted = noted = [*{id(v): v for v in (*scalars, *written)}.values()]
        size = sum(v.shape.num_elements() or 0 for v in noted)
        self._is_small = len(noted) <= _MAX_NOTED_VARIABLES and size <= _MAX_NOTED_VALUES

    def end_steps(self) -> None:
        """Records that validation or the end of the epoch may change the state from now on."""
        self._start = self._noted = None
        self._is_small = False

    @property
    def is_cut_off(self) -> bool:
        """Whether the exception in flight is the loss of the job, and the weights are valid."""
        if self._worker is None:
            return False
        controller, results = self._worker.controller, self._worker.session.exchanges
        error = controller.error or sys.exc_info()[1]
        if isinstance(error, GeneratorExit):
            # A custom loop does not see the exception that ends it.
            try:
                self._worker.session.check()
            except SyncDistError as cause:
                error = cause
        is_lost = isinstance(error, AggregatorUnreachableError | ServiceError | WaitTimeoutError)
        return is_lost and not (controller.step.is_ahead or results.is_void or results.differs)

    def roll_back(self) -> Progress | None:
        """Undoes an interrupted step, and returns the position of the state if it is consistent."""
        assert self._worker is not None
        controller, start = self._worker.controller, self._start
        position = controller.state.position
        if position is None or not self._may_continue():
            return None
        # Reading a metric would otherwise wait for the other workers.
        self._worker.epochs.forget_steps()
        if start is not None and position[:4] == start.position[:4] and self._undo(start):
            return Progress(position.epoch, start.before, is_in_step=True)
        if controller.step.previous is not None:
            # The hooks have already been called for a step whose update is incomplete.
            return None
        if position.hook == Hook.EPOCH_END:
            return Progress(position.epoch + 1, 0) if position.has_returned else None
        if start is None or controller.run == start.run:
            return None
        # In a `fit`, the position stays the same until the hooks for the step's end are called.
        if controller.error is not None or not position.has_returned or position == start.position:
            return None
        return Progress(position.epoch, start.after, position.hook == Hook.BATCH_BEGIN)

    def _may_continue(self) -> bool:
        """A checkpoint would lack a pending stop, and the others' accumulated gradients."""
        accumulators = [v.value for v in self._saved() if variables.is_accumulator(v.value)]
        return not (self._decisions.wants_stop or any(map(np.any, variables.read(accumulators))))

    def _undo(self, start: _StepStart) -> bool:
        """Returns whether the state is now the one at `start`."""
        assert self._worker is not None
        controller = self._worker.controller
        if not (start.can_undo and start.before):
            return False
        if controller.repeats.undo(start.run):
            return True
        if start.values is None or not has_updated_nothing(controller.step, start.run):
            return False
        variables.assign(self._noted or (), start.values)
        return True


def has_updated_nothing(step: Step, run: int) -> bool:
    """Returns whether the weights are still those from before the step number `run`."""
    if step.previous is not None:
        # Between two steps, a deferred update is applied only after all of its sums have arrived.
        if step.phase is not Phase.IDLE:
            return False
        step = step.previous
        received = step.sums.all_reduces - 1
    elif step.phase is Phase.IDLE:
        return step.number == run
    else:
        received = step.sums.all_reduces
    # A step that can be replayed writes weights only after it has received sums.
    is_replayable = step.site is not None and not step.site.unlike_replay
    return step.number == run and is_replayable and not received
