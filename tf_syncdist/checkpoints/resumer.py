"""Loads a checkpoint, checks that it fits the program, and restores it.

Restoring takes several stages, because Keras resets the callbacks when training begins, and the
metrics when an epoch begins. Each stage follows one such reset.
"""

import dataclasses
from typing import Any

from tf_syncdist.checkpoints import input_settings, resume_messages
from tf_syncdist.checkpoints.backup_matching import BackupOwner
from tf_syncdist.checkpoints.backup_search import accepts_outdated
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpoint_store import CheckpointStore
from tf_syncdist.checkpoints.participants import Participant
from tf_syncdist.checkpoints.run_fingerprint import RunFingerprint
from tf_syncdist.checkpoints.trainee import SavedResult, Setting, TrainingInput
from tf_syncdist.checkpoints.training_state import ScriptState, TrainingState
from tf_syncdist.checkpoints.worker_state import WorkerState
from tf_syncdist.cluster import departures
from tf_syncdist.tf_internals import variables
from tf_syncdist.worker.membership import say


class Resumer:
    """The stages of one resume, in their order. Without a checkpoint, they restore nothing.

    Attributes:
        checkpoint: The checkpoint from which training resumes, from `load` until the first step.
    """

    def __init__(
        self,
        setting: Setting,
        participant: Participant,
        state: TrainingState,
        store: CheckpointStore,
    ) -> None:
        self.checkpoint: Checkpoint | None = None
        self._setting, self._participant = setting, participant
        self._state, self._trainee, self._store = state, state.trainee, store
        self._place = ""
        self._is_within_epoch = self._scales_rates = False
        # The call that has written the checkpoint.
        self._stored = RunFingerprint()

    def load(self) -> None:
        with self._store.opening():
            self.checkpoint, self._place = self._participant.load(self._store)
        if self.checkpoint is not None and self.checkpoint.owner is not None:
            self._stored = BackupOwner.parse(self.checkpoint.owner).fingerprint
            self._scale_rates(self.checkpoint)

    def resized(self, settings: input_settings.Settings) -> str:
        """Describes why the checkpoint's position does not apply to the input, or returns ""."""
        if self.checkpoint is None:
            return ""
        has_other_replicas = self._own.experiment.has_other_replicas(self._stored.experiment)
        change = input_settings.resized(self.checkpoint.settings, settings, has_other_replicas)
        return change or self._has_other_order * "the examples have another order"

    def restore_variables(self, epochs: int, data: TrainingInput) -> None:
        """Restores the model and its optimizers, or raises a `BackupError` if they do not match."""
        # This builds the optimizer, at the same point on all workers and in every start.
        self._trainee.variables({})
        checkpoint = self.checkpoint
        if checkpoint is None:
            return
        self._participant.raise_together(self._why_not_usable(checkpoint, data), "restore")
        # Every worker assigns the variables, because the chief may be lost before the first step.
        self._assign_variables(checkpoint)
        self._participant.on_restored(checkpoint)
        self._store.adopt(checkpoint, epochs)
        if self._participant.is_chief:
            self._announce(checkpoint, epochs, data)
            if self._setting.needs_every_share:
                _warn_of_missing_workers(checkpoint)
        self._assign_rates(checkpoint)
        if data.order is not None:
            data.order.replay_python_states(checkpoint.python_states)

    def restore_callbacks(self, result: SavedResult | None) -> None:
        if self.checkpoint is None:
            return
        stored = ScriptState(**self.checkpoint.script)
        gaps = self._state.restore(stored)
        gaps.variables.extend(stored.lost_variables)
        is_training = result is None or result.is_training
        if self._participant.is_chief and is_training and gaps.record_if_new():
            say(
                "the result may differ from that of an uninterrupted training, because the backup "
                f"does not restore {gaps.describe()}"
            )
        if result is not None and result.is_training:
            result.resume_saves(self.checkpoint.saves)

    def restore_epoch(self, is_within_epoch: bool) -> None:
        """Restores this worker's own state, such as its metrics and random generators."""
        checkpoint = self.checkpoint
        if checkpoint is None:
            return
        self._is_within_epoch = is_within_epoch
        if checkpoint.step:
            # The program has already handled the beginning of this epoch before the interruption.
            if self._setting.is_data_parallel:
                self._assign_variables(checkpoint)
            self._assign_rates(checkpoint)
            self._state.restore(ScriptState(**checkpoint.script))
        state = self._worker_state(checkpoint)
        if state is not None:
            self._participant.keep_own(state.restore(checkpoint, is_within_epoch))

    # One of the next three methods ends the resume.

    def finish(self) -> None:
        """Frees the checkpoint once training has moved past it."""
        if self.checkpoint is not None:
            self._participant.keep_own([])
            self.checkpoint = None

    def finish_without_steps(self) -> dict[str, Any] | None:
        """Completes a resumed epoch that had no steps left, and returns its logs; else `None`."""
        checkpoint = self.checkpoint
        if checkpoint is None or not self._is_within_epoch:
            return None
        script, state = ScriptState(**checkpoint.script), self._worker_state(checkpoint)
        # Keras finds the end of an input of unknown length only after `on_train_batch_begin`.
        rates = checkpoint.rates
        if checkpoint.is_after_steps:
            self._state.restore(script)
        else:
            rates = variables.read(self._trainee.learning_rates())
        if state is not None:
            if self._participant.peers:
                # Without a step, nothing combines the workers' own values at the end of the epoch.
                self._assign_variables(checkpoint)
                self._state.restore_variables(script)
                state.restore(checkpoint, is_within_epoch=False)
            state.restore_epoch_totals(checkpoint)
        self._assign_rates(dataclasses.replace(checkpoint, rates=rates))
        self.finish()
        return checkpoint.logs

    def finish_without_epochs(self) -> None:
        """Restores this worker's own state from a checkpoint that has left nothing to train."""
        checkpoint, self.checkpoint = self.checkpoint, None
        if checkpoint is None:
            return
        state = self._worker_state(checkpoint)
        if state is not None:
            state.restore(checkpoint, is_within_epoch=False)

    @property
    def _own(self) -> RunFingerprint:
        return self._store.backups.owner.fingerprint

    @property
    def _has_other_order(self) -> bool:
        """Whether the interrupted epoch has trained on other examples than this run would skip."""
        is_interrupted = self.checkpoint is not None and self.checkpoint.step > 0
        # A retry finds a `PyDataset` as the failed call has shuffled it.
        is_interrupted &= not self._store.backups.is_retry
        return is_interrupted and self._own.experiment.has_other_order(self._stored.experiment)

    def _scale_rates(self, checkpoint: Checkpoint) -> None:
        """Scales the stored learning rates as the script has scaled its initial ones."""
        if factors := self._own.experiment.rate_factors(self._stored.experiment):
            pairs = zip(checkpoint.rates, factors, strict=False)
            self.checkpoint = dataclasses.replace(checkpoint, rates=[r * f for r, f in pairs])
            self._scales_rates = True

    def _repeats_epoch(self, checkpoint: Checkpoint, data: TrainingInput) -> bool:
        """Returns whether an interrupted epoch starts again, because its data has another size."""
        # The workers have agreed on the start of the order, by what worker 0 knew before `fit`.
        start = None if data.order is None else data.order.start
        is_resized = bool(self.resized(data.settings))
        return bool(checkpoint.step) and (is_resized if start is None else not start[1])

    def _worker_state(self, checkpoint: Checkpoint) -> WorkerState | None:
        outside = self._state.outside_variables
        return self._participant.worker_state(self._trainee, checkpoint.optimizers, outside)

    def _why_not_usable(self, checkpoint: Checkpoint, data: TrainingInput) -> str:
        stored = None if checkpoint.owner is None else BackupOwner.parse(checkpoint.owner)
        ignores_names = stored is not None and stored.has_variables_of(self._store.backups.owner)
        try:
            trained = self._trainee.variables(checkpoint.optimizers)
            difference = checkpoint.difference_from(trained, ignores_names)
        except LookupError:
            difference = f"its optimizers {sorted(checkpoint.optimizers)} do not match this model"
        if difference:
            return (
                f"The backup {self._place} belongs to another training: {difference}. Use a "
                "separate directory for each training, or delete the file to start from the "
                "beginning."
            )
        may_ask_for_seed = not (departures.is_collected() or accepts_outdated())
        if may_ask_for_seed and data.order is not None and self._has_other_order:
            if self._own.has_other_job_seeds(self._stored):
                return resume_messages.other_order(self._place, self._stored.job_seeds)
        # The other workers may have inputs of their own.
        continues_epoch = checkpoint.step and not self._repeats_epoch(checkpoint, data)
        if continues_epoch and self._participant.is_chief:
            if difference := input_settings.changed(checkpoint.settings, data.settings):
                return (
                    f"The backup {self._place} is from the middle of an epoch, and {difference}. "
                    "To keep its progress, undo that change until the epoch is complete. For "
                    "another training, use a separate directory."
                )
        return ""

    def _assign_variables(self, checkpoint: Checkpoint) -> None:
        trained = self._trainee.variables(checkpoint.optimizers)
        for variable, (_, value) in zip(trained, checkpoint.variables, strict=True):
            variable.assign(value)
        variables.refresh_normalizations(*self._trainee.roots())
        self._participant.separate_seeds()

    def _assign_rates(self, checkpoint: Checkpoint) -> None:
        for variable, value in zip(self._trainee.learning_rates(), checkpoint.rates, strict=False):
            variable.assign(value)

    def _announce(self, checkpoint: Checkpoint, epochs: int, data: TrainingInput) -> None:
        repeats_epoch = self._repeats_epoch(checkpoint, data) and not checkpoint.is_past(epochs)
        start = dataclasses.replace(checkpoint, step=0) if repeats_epoch else checkpoint
        say(f"{resume_messages.position(start, epochs)} from {self._place}")
        backups, directory = self._store.backups, self._store.directory.path
        if checkpoint.owner is None:
            say(resume_messages.unknown_call(directory))
        if backups.match.changes:
            state = (checkpoint.epoch >= epochs, self._scales_rates)
            say(resume_messages.despite_changes(backups.match, backups.owner, *state))
        elif not backups.is_retry:
            self._participant.say_once(resume_messages.unchecked(checkpoint, backups.owner))
        if repeats_epoch:
            say(resume_messages.resized_input(checkpoint, self.resized(data.settings)))
        elif difference := input_settings.changed(checkpoint.settings, data.settings):
            if checkpoint.epoch < epochs:
                say(f"{difference}, so the result will differ from that of the original training")


def _warn_of_missing_workers(checkpoint: Checkpoint) -> None:
    if checkpoint.step and 0 < len(checkpoint.local) < checkpoint.num_workers:
        say(
            f"only {len(checkpoint.local)} of {checkpoint.num_workers} workers took part in "
            "this backup. It lacks the others' metrics and accumulated gradients, so the "
            "result may differ from that of an uninterrupted training"
        )
