"""Saves and restores one training, which is a `fit` or a custom loop.

`Checkpointer` connects these parts, and passes the events of the training to them:

* `participants.py` chooses whether the process works alone, or in which kind of job.
* `resumer.py` loads, validates and restores a checkpoint.
* `save_machine.py` decides when to take, hold and write a checkpoint, and when to exit.
* `snapshot_taker.py`, `checkpoint_store.py` and `grace_period.py` carry out those decisions.
"""

import dataclasses
import time
from typing import Any

from tf_syncdist.checkpoints import resume_messages
from tf_syncdist.checkpoints.backup_names import BackupName
from tf_syncdist.checkpoints.backup_schedule import BackupOptions
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpoint_store import CheckpointStore
from tf_syncdist.checkpoints.finite_weights import FiniteWeights
from tf_syncdist.checkpoints.grace_period import GracePeriod
from tf_syncdist.checkpoints.input_settings import Settings
from tf_syncdist.checkpoints.participants import choose_participant
from tf_syncdist.checkpoints.result_keeper import CallDescription
from tf_syncdist.checkpoints.resumer import Resumer
from tf_syncdist.checkpoints.save_effects import Logs, SaveEffects
from tf_syncdist.checkpoints.save_machine import SaveMachine, SavePhase, SavePolicy
from tf_syncdist.checkpoints.searches import ending_search
from tf_syncdist.checkpoints.snapshot_taker import SnapshotTaker
from tf_syncdist.checkpoints.trainee import SavedResult, Setting, TrainingInput
from tf_syncdist.checkpoints.training_state import TrainingState as TrainingState
from tf_syncdist.data.order.input_order import StoredOrder
from tf_syncdist.worker.decisions import LocalDecisions
from tf_syncdist.worker.fit_lifecycle import Fit, FitResult
from tf_syncdist.worker.last_step import LastStep
from tf_syncdist.worker.membership import say


class Checkpointer:
    """The checkpoints of one training. Its methods are listed in the order of their use.

    Args:
        options: The user's arguments.
        setting: How the strategy trains.
        state: What is trained, and what training changes besides.
        call: Describes the call.
        fit: Its place in the life cycle; `None` without a strategy of this package.
        result: Captures its result; `None` likewise.
    """

    def __init__(
        self,
        options: BackupOptions,
        setting: Setting,
        state: TrainingState,
        call: CallDescription,
        fit: Fit | None,
        result: SavedResult | None,
    ) -> None:
        self._trainee, self._fit, self._result = state.trainee, fit, result
        self._participant = participant = choose_participant(setting, fit)
        self._store: CheckpointStore = CheckpointStore(
            options,
            participant.access,
            call,
            is_ending=lambda: self._machine.is_ending,
            is_signaled=lambda: self._machine.is_signaled,
        )
        if result is not None:
            result.pass_on(self._store.backups)
        self._resumer = Resumer(setting, participant, state, self._store)
        self._snapshots = SnapshotTaker(setting, participant, state, self._store, result)
        self._grace = GracePeriod(options.grace_seconds, participant)
        policy = SavePolicy(
            options,
            is_data_parallel=setting.is_data_parallel,
            needs_all=bool(participant.peers) and setting.needs_every_share,
            saves_result=self._store.saves_result,
        )
        decisions = LocalDecisions() if fit is None else fit.decisions
        effects = SaveEffects(
            participant, self._snapshots, self._store, self._grace, decisions, time.monotonic
        )
        self._machine: SaveMachine = SaveMachine(policy, effects)
        worker = setting.worker if setting.is_data_parallel else None
        self._last_step = LastStep(worker, decisions, self._trainee.existing_variables)
        # Whether the final epoch has left NaN or Inf, before any callback restores other weights.
        self._ends_ruined = False

    # The start.

    def load(self) -> None:
        """Tests the storage, and gives all workers the newest valid checkpoint of any host.

        Raises:
            BackupError: If the job cannot save, or cannot tell from where to resume, or if another
                job is using the directory.
        """
        with ending_search():
            self._resumer.load()

    def stored_result(self, epochs: int) -> FitResult | None:
        """Returns the result in the loaded checkpoint, if a call with `epochs` has completed."""
        loaded = self._resumer.checkpoint
        return loaded.result if loaded is not None and loaded.epoch == epochs else None

    @property
    def lacks_script_state(self) -> bool:
        """Whether the loaded checkpoint lacks the attributes of callbacks."""
        loaded = self._resumer.checkpoint
        return loaded is not None and not loaded.has_script_state

    def stored_order(self, settings: Settings) -> StoredOrder:
        """Returns the input order and position in the loaded checkpoint, for this run's input."""
        loaded = self._resumer.checkpoint or Checkpoint(epoch=0)
        stored = StoredOrder(loaded.order, loaded.epoch, loaded.step)
        return stored.for_resized_input() if self._resumer.resized(settings) else stored

    def restore(self, epochs: int, data: TrainingInput) -> Checkpoint | None:
        """Restores the loaded checkpoint and returns it; `None` if there is none.

        Raises:
            BackupError: If the checkpoint does not match the model or `data`.
        """
        with ending_search():
            self._resumer.restore_variables(epochs, data)
        restored = self._resumer.checkpoint
        if restored is not None and restored.first_epoch is not None:
            data = dataclasses.replace(data, first_epoch=restored.first_epoch)
        self._snapshots.describe_input(data)
        return restored

    def begin(self) -> None:
        """Restores the callbacks, and starts to defer SIGTERM."""
        trainee = self._trainee
        self._store.begin(FiniteWeights(trainee.variables({}), trainee.optimized_variables()))
        self._resumer.restore_callbacks(self._result)
        if self._result is not None and self._result.is_training:
            self._result.resume_logs(self._resumer.checkpoint or Checkpoint(epoch=0))
        self._machine.begin(self._participant.peers)
        self._grace.begin()

    # An epoch. `SaveMachine` documents the arguments.

    def begin_epoch(self, epoch: int, step: int) -> None:
        """Records an epoch's start. Call it after the metrics' reset, before the first step."""
        self._machine.begin_epoch(epoch, step)
        self._resumer.restore_epoch(is_within_epoch=step > 0)

    def begin_step(self, before: int, after: int, can_undo: bool = True) -> None:
        """Call it after the script's hooks, with the epoch's completed steps around this one."""
        if (loaded := self._resumer.checkpoint) is not None and loaded.is_in_step and before:
            # The checkpoint already contains the effects of those hooks.
            self._resumer.restore_epoch(is_within_epoch=True)
        self._last_step.begin_step(before, after, can_undo)

    def after_step(self, step: int, logs: Logs = None, stops: bool = False) -> None:
        """Saves a checkpoint if one is due. `step` counts the completed steps of the epoch."""
        self._resumer.finish()
        self._machine.after_step(step, logs, stops)

    def finish_without_steps(self) -> dict[str, Any] | None:
        """Completes a resumed epoch that had no steps left, and returns its logs; else `None`."""
        return self._resumer.finish_without_steps()

    def after_last_step(self, logs: Logs = None) -> None:
        """Keeps an in-memory checkpoint, to be written if SIGTERM arrives before the epoch ends."""
        self._last_step.end_steps()
        self._machine.after_last_step(logs)

    def during_epoch_end(self) -> None:
        """Keeps a completed epoch from being lost if a later callback raises an exception."""
        self._machine.during_epoch_end()

    def after_epoch(self, is_final: bool, epochs: int, has_converged: bool = False) -> None:
        """Saves an epoch-end checkpoint. The final one waits for the result; see `finish`."""
        self._last_step.end_steps()
        is_up_to_date = self._machine.after_epoch(is_final, epochs, has_converged)
        self._ends_ruined = is_final and is_up_to_date and self._store.would_refuse_variables()

    # The end.

    def finish(self) -> None:
        """Saves the result, or deletes the backups if they cannot outlive the call."""
        store, result = self._store, self._result
        store.keeper.record_completion(is_trained=result is not None and result.is_training)
        if self._ends_ruined and store.deletes_at_end:
            self._set_last_finite_aside()
            return
        lasts_until_script_ends = store.saves_result and store.deletes_at_end
        if result is not None:
            if lasts_until_script_ends and store.directory.latest is not None:
                result.backup = store.directory.latest
            if not result.has_missed_epochs:
                self._machine.save_result(result.capture)
        self._resumer.finish_without_epochs()
        if lasts_until_script_ends and not self._machine.is_signaled:
            self._machine.detach()
        else:
            self._clean_up(deletes=store.deletes_at_end and not lasts_until_script_ends)

    def keep_until_script_ends(self) -> None:
        """Hands the result to `script_backups`. Call it once this worker has the job's result."""
        store, result = self._store, self._result
        if self._machine.phase is not SavePhase.DETACHED or result is None or result.backup is None:
            return
        # A worker that has missed the last epoch learns only from the result how training ended.
        has_received_result = self._fit is not None and self._fit.result is not None
        if has_received_result and store.would_refuse_variables():
            store.backups.set_aside()
            return
        saved = [variable.value for variable in self._trainee.variables({})]
        copies = 1 + sum(save is not None for save in result.read_saves().values())
        nbytes = copies * sum(value.shape.num_elements() * value.dtype.size for value in saved)
        store.keeper.keep_result(BackupName(*result.backup), nbytes, result.earlier_backups)

    def close(self) -> None:
        """Saves if the job is lost, waits for the last write, and lets SIGTERM end the program."""
        if self._last_step.is_cut_off and not (self._result and self._result.has_missed_epochs):
            try:
                self._machine.give_up(self._last_step.roll_back())
            except Exception as error:  # noqa: BLE001 - it must not hide why the job was lost
                say(f"could not save a last backup before giving up: {error}")
        self._machine.close()

    def _clean_up(self, deletes: bool) -> None:
        self._machine.flush()
        # A signaled worker exits here, because the restarted job needs the checkpoints.
        self._grace.close()
        if deletes and self._participant.takes_checkpoints:
            self._store.delete_checkpoints()
        elif self._participant.peers:
            self._store.backups.delete_lost_claims()
        self._store.backups.close()

    def _set_last_finite_aside(self) -> None:
        """Keeps the last checkpoint without imposing its learning rate on the next run."""
        self._machine.flush()
        if self._participant.takes_checkpoints:
            place = self._store.backups.set_aside()
            if place and self._participant.is_chief:
                say(resume_messages.last_finite(place))
        self._machine.close()
