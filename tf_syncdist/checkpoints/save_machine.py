"""The state machine that decides when a worker takes, holds and writes a checkpoint, and exits.

It has no I/O, clock, lock or TensorFlow of its own, and acts only through `save_effects.py`. Real
jobs, simulated jobs and unit tests therefore run the same code.

    STEPPING <--> EPOCH_ENDING --> TRAINED --> DETACHED
        |              |              |
        +--------------+--------------+------> CLOSING

All workers take a checkpoint after the same step. One that is due by `save_freq` needs no
agreement; for a timer or SIGTERM, the coordinator chooses the step.
"""

import dataclasses
import enum
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from tf_syncdist.checkpoints.backup_schedule import (
    BackupOptions,
    BackupSchedule,
    complete_epoch,
)
from tf_syncdist.checkpoints.save_effects import (
    Logs,
    SaveEffects,
    SavePoint,
    SnapshotRequest,
    Taken,
)


class SavePhase(enum.Enum):
    """Where a training stands, and which unwritten checkpoint the worker may hold there."""

    STEPPING = enum.auto()
    """Before or between steps. Nothing is held, and SIGTERM waits for the end of a step."""
    EPOCH_ENDING = enum.auto()
    """In validation or callbacks. The held checkpoint is written only if the epoch cannot end."""
    TRAINED = enum.auto()
    """After the final epoch. The held checkpoint waits for the result of the training."""
    DETACHED = enum.auto()
    """The script continues while the result is being written."""
    CLOSING = enum.auto()
    """Training has completed, failed or been terminated, and the worker waits for its writes."""


class SavePolicy(NamedTuple):
    """The constants of a `SaveMachine`.

    Attributes:
        options: The user's arguments.
        is_data_parallel: Whether all workers hold one model, so that it can resume after any step.
        needs_all: Whether a step lacks examples if a worker is missing.
        saves_result: Whether the final checkpoint includes the result of the training.
    """

    options: BackupOptions
    is_data_parallel: bool
    needs_all: bool
    saves_result: bool


class SaveMachine:
    """Handles the events of one worker's training, which are listed in their order.

    After SIGTERM, any event from `after_step` on may end the program instead of returning.
    """

    def __init__(self, policy: SavePolicy, effects: SaveEffects) -> None:
        self._policy = policy
        self._snapshots, self._store = effects.snapshots, effects.store
        self._sigterm, self._decisions = effects.sigterm, effects.decisions
        self._role, self._clock = effects.role, effects.clock
        self._schedule = BackupSchedule(policy.options, policy.needs_all)
        self._phase = SavePhase.STEPPING
        self._held: Taken | None = None
        self._epoch = self._step = 0
        self._logs: Logs = None
        self._stepped_at, self._has_written = 0.0, False
        # The epoch and step at the start of training, and of the latest checkpoint since.
        self._first: tuple[int, int] | None = None
        self._named: tuple[int, int] | None = None

    @property
    def phase(self) -> SavePhase:
        return self._phase

    @property
    def is_ending(self) -> bool:
        """Whether no further step follows."""
        return self._phase not in (SavePhase.STEPPING, SavePhase.EPOCH_ENDING)

    @property
    def is_signaled(self) -> bool:
        """Whether SIGTERM has arrived, and is being deferred."""
        return self._sigterm.signaled_at is not None

    def begin(self, workers: Collection[int]) -> None:
        """Starts the timer. `workers` are those that a complete checkpoint includes."""
        self._schedule.begin(self._clock(), workers)

    def begin_epoch(self, epoch: int, step: int) -> None:
        self._epoch, self._step = epoch, step
        self._first = self._first or (epoch, step)
        self._decisions.ignore_past_checkpoints()

    def after_step(self, step: int, logs: Logs = None, stops: bool = False) -> None:
        """Saves a checkpoint if one is due, unless training `stops` after this step."""
        previous, self._step = self._step, step
        self._logs, self._stepped_at = logs, self._clock()
        if self._role.is_catching_up:
            self._decisions.ignore_past_checkpoints()
            self._exit_if_signaled()
            return
        if stops or not self._is_due(previous, step):
            return
        if self._policy.is_data_parallel:
            # A damaged worker would otherwise save its own weights until the epoch ends.
            if not self._role.has_common_weights(self._epoch):
                return
        self._save(self._take(SavePoint.STEP, self._epoch, step, logs))

    def after_last_step(self, logs: Logs = None) -> None:
        """Holds a checkpoint, so that SIGTERM does not have to wait for validation."""
        can_hold = self._sigterm.is_deferred and self._policy.is_data_parallel
        if can_hold and not self._role.is_catching_up:
            taken = self._take(SavePoint.LAST_STEP, self._epoch, self._step, logs)
            self._enter(SavePhase.EPOCH_ENDING, taken)
            self._sigterm.hold(lambda: self._write_for_sigterm(taken))

    def during_epoch_end(self) -> None:
        """Holds the completed epoch of a strategy for which `after_last_step` holds nothing."""
        if not self._policy.is_data_parallel:
            self._enter(SavePhase.EPOCH_ENDING, self._take(SavePoint.CALLBACKS, self._epoch + 1))

    def after_epoch(self, is_final: bool, epochs: int, has_converged: bool = False) -> bool:
        """Saves the epoch, or holds the final one for `save_result`.

        Args:
            is_final: Whether no other epoch follows.
            epochs: The number of epochs that the program has asked for.
            has_converged: Whether early stopping has ended training.

        Returns:
            Whether this worker was up to date, and has taken part in the checkpoint.
        """
        at_last_step = {} if self._held is None else self._held.local
        self._enter(SavePhase.TRAINED if is_final else SavePhase.STEPPING)
        if self._role.is_catching_up:
            self._exit_if_signaled()
            return False
        is_obsolete = is_final and self._policy.options.delete_checkpoint
        # After early stopping, a resumed job must not train the remaining epochs.
        self._epoch = epochs if is_obsolete or has_converged else self._epoch + 1
        self._step = 0
        taken = _with_departed_workers(self._take(SavePoint.EPOCH, self._epoch), at_last_step)
        if is_final and self._policy.saves_result:
            self._await_result(taken)
        elif not is_obsolete or self.is_signaled:
            self._save(taken)
        return True

    def save_result(self, capture: Callable[[], dict[str, Any]]) -> None:
        """Writes the final checkpoint with the result. Only a writer calls `capture`."""
        if self._phase is SavePhase.TRAINED and self._held is not None:
            final, self._held = self._held, None
            self._write(final, capture)

    def give_up(self, progress: tuple[int, int, bool] | None) -> None:
        """Saves without the other workers, because the job is lost.

        Args:
            progress: The epoch, step and `is_in_step` of this worker's state; `None` if that state
                is partly updated.
        """
        if self.is_ending or self._first is None:
            return
        checkpoint = None if self._held is None else self._held.spare
        if progress is not None and progress[:2] > self._first:
            epoch, step, is_in_step = progress
            point = SavePoint.STEP if step else SavePoint.EPOCH
            request = SnapshotRequest(point, epoch, step, self._logs, False, False, is_in_step)
            checkpoint = self._snapshots.take_alone(request)
        # The wait for the lost job does not count as time since another worker's SIGTERM.
        now, signaled_at = self._stepped_at, self._sigterm.signaled_at
        if checkpoint is not None and self._schedule.admit(now, (), False, signaled_at):
            self._enter(SavePhase.CLOSING)
            # The job's checkpoint of the same step is more complete, unless it was never written.
            is_named = (checkpoint.epoch, checkpoint.step) == self._named
            self._store.write_alone(checkpoint, is_named, self._has_written)

    def detach(self) -> None:
        """Ends a completed training without waiting for its last write."""
        self._enter(SavePhase.DETACHED)
        self._store.detach()
        self._sigterm.close()

    def flush(self) -> None:
        """Writes a held checkpoint that would otherwise be lost, and waits for all writes."""
        held = self._held
        is_obsolete = self._phase is SavePhase.TRAINED and self._policy.options.delete_checkpoint
        self._enter(SavePhase.CLOSING)
        if held is not None and not is_obsolete and not self.is_signaled:
            self._write(held)
        self._store.flush()

    def close(self) -> None:
        """Ends the training in any phase, and lets a deferred SIGTERM end the program."""
        if self._phase is not SavePhase.DETACHED:
            self.flush()
            self._store.close()
            self._sigterm.close()

    def _enter(self, phase: SavePhase, held: Taken | None = None) -> None:
        self._phase, self._held = phase, held

    def _is_due(self, previous: int, step: int) -> bool:
        if self._schedule.is_due_by_steps(previous, step):
            # This checkpoint also serves any request that the coordinator has planned for now.
            self._decisions.is_checkpoint_due(wants=False, is_urgent=False)
            return True
        is_overdue = self._role.is_chief and self._schedule.is_due_by_time(self._clock())
        return self._decisions.is_checkpoint_due(wants=is_overdue, is_urgent=self.is_signaled)

    def _take(self, point: SavePoint, epoch: int, step: int = 0, logs: Logs = None) -> Taken:
        team = self._snapshots.meet(point, epoch)
        is_epoch = point is SavePoint.EPOCH
        if is_epoch:
            # The wait for the other workers is over. From here on, they count on this one.
            self._sigterm.hold(None)
        request = SnapshotRequest(
            point, epoch, step, logs, self.is_signaled, is_final=is_epoch and self.is_ending
        )
        taken = self._snapshots.take(team, request)
        self._named = (epoch, step)
        return taken

    def _await_result(self, taken: Taken) -> None:
        if self.is_signaled:
            # The callbacks at the end of training may take longer than the grace period.
            self._write_for_sigterm(taken)
            taken = _with_next_name(taken)
        self._enter(SavePhase.TRAINED, taken)

    def _save(self, taken: Taken) -> None:
        """Writes a checkpoint, and then exits if SIGTERM has arrived and the others know of it."""
        is_for_signal = taken.plan is not None and taken.plan.is_for_signal
        may_leave = self._schedule.may_leave(is_for_signal, self.is_ending)
        if may_leave and self.is_signaled:
            self._write_for_sigterm(taken)
        else:
            self._write(taken)
        if may_leave:
            # The signal may also have arrived during the write.
            self._exit_if_signaled()

    def _write_for_sigterm(self, taken: Taken) -> None:
        is_writing = self._write(taken)
        self._store.wait_before_exit(announces=is_writing)

    def _write(self, taken: Taken, capture: Callable[[], dict[str, Any]] | None = None) -> bool:
        """Returns whether this worker has started to write the checkpoint."""
        if taken.plan is None:
            return False
        # Every worker keeps the schedule, because any of them may become a writer.
        is_admitted = self._schedule.admit(
            self._clock(), taken.local, taken.plan.is_for_signal, self._sigterm.signaled_at
        )
        self._has_written = True
        if not is_admitted or taken.checkpoint is None:
            return False
        self._store.write(taken.checkpoint, taken.plan, None if capture is None else capture())
        return True

    def _exit_if_signaled(self) -> None:
        if self.is_signaled:
            self.close()


def _with_departed_workers(taken: Taken, at_last_step: Mapping[int, Any]) -> Taken:
    """Adds the state of the workers that have left since the epoch's last step."""
    checkpoint, plan = taken.checkpoint, taken.plan
    local, has_shrunk = complete_epoch(at_last_step, taken.local)
    if checkpoint is not None:
        checkpoint = dataclasses.replace(checkpoint, local=local)
    if plan is not None and has_shrunk:
        plan = plan._replace(is_for_signal=True)
    return Taken(checkpoint, plan, local)


def _with_next_name(taken: Taken) -> Taken:
    """Lets a checkpoint be written a second time without overwriting the first file."""
    plan = taken.plan
    if plan is None or plan.name is None:
        return taken
    return taken._replace(plan=plan._replace(name=plan.name.successor))
