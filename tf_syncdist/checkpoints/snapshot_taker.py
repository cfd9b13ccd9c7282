"""Collects a checkpoint in memory, together with the other workers. It writes nothing."""

import dataclasses
from typing import Any

from tf_syncdist.checkpoints import callback_state
from tf_syncdist.checkpoints.backup_roster import SavePlan
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpoint_store import CheckpointStore
from tf_syncdist.checkpoints.checkpoint_team import CheckpointTeam
from tf_syncdist.checkpoints.job_backups import TeamOfOne
from tf_syncdist.checkpoints.participants import Participant
from tf_syncdist.checkpoints.save_effects import SavePoint, SnapshotRequest, Taken
from tf_syncdist.checkpoints.script_backups import script_backups
from tf_syncdist.checkpoints.trainee import SavedResult, Setting, TrainingInput
from tf_syncdist.checkpoints.training_state import TrainingState
from tf_syncdist.checkpoints.worker_state import Snapshot
from tf_syncdist.tf_internals.variables import read
from tf_syncdist.worker.membership import say


class SnapshotTaker:
    """Takes the checkpoints of one training. For each one, all workers `meet` and then `take`."""

    def __init__(
        self,
        setting: Setting,
        participant: Participant,
        state: TrainingState,
        store: CheckpointStore,
        result: SavedResult | None,
    ) -> None:
        self._setting, self._participant = setting, participant
        self._state, self._trainee = state, state.trainee
        self._store, self._result = store, result
        self._index = participant.access.worker_index
        self._data = TrainingInput()

    def describe_input(self, data: TrainingInput) -> None:
        """Records `data` in all later checkpoints."""
        self._data = data

    def meet(self, point: SavePoint, epoch: int) -> CheckpointTeam | None:
        """Returns the team for `take`. This may wait for workers that are still validating."""
        return self._participant.meet(point, epoch)

    def take(self, team: CheckpointTeam | None, request: SnapshotRequest) -> Taken:
        """Agrees on the writers, and gives each of them the state of the whole job."""
        participant = self._participant
        if not participant.takes_checkpoints:
            return Taken(checkpoint=None, plan=None, local={})
        plan = self._store.backups.plan(team or TeamOfOne(self._index), request.is_signaled)
        writes = plan.is_writer and not (self._result and self._result.has_missed_epochs)
        # The commit needs the other workers, and they may leave once the snapshot is complete.
        writes = writes and participant.may_save(request.point is not SavePoint.STEP)
        if team is not None and request.is_final:
            self._store.keeper.share(team)
        optimizers = self._trainee.further_optimizers()
        own = participant.worker_state(self._trainee, optimizers, self._state.outside_variables)
        snapshot = Snapshot() if own is None else own.collect(team)
        is_held = request.point is SavePoint.LAST_STEP and snapshot.is_complete
        if writes and not snapshot.is_complete:
            writes = False
            say(
                "a backup is skipped, because a worker was lost with gradients that it had "
                "accumulated. The previous backup remains valid"
            )
        spare = self._assemble(request, snapshot, optimizers) if writes or is_held else None
        checkpoint = spare if writes else None
        if team is not None and len(plan.writers) > 1:
            checkpoint = self._as_on_first_writer(checkpoint, plan, team)
        return Taken(checkpoint, plan, snapshot.local, spare if is_held else None)

    def take_alone(self, request: SnapshotRequest) -> Checkpoint:
        """Returns a checkpoint that lacks the other workers' own values, because they are lost."""
        optimizers, outside = self._trainee.further_optimizers(), self._state.outside_variables
        own = self._participant.worker_state(self._trainee, optimizers, outside)
        return self._assemble(request, Snapshot() if own is None else own.collect(None), optimizers)

    def _assemble(
        self, request: SnapshotRequest, snapshot: Snapshot, optimizers: dict[str, list[int]]
    ) -> Checkpoint:
        trainee, data = self._trainee, self._data
        variables = [
            (variable.path, snapshot.combined.get(index, self._read(variable)))
            for index, variable in enumerate(trainee.variables(optimizers))
        ]
        return Checkpoint(
            epoch=request.epoch,
            step=request.step,
            variables=variables,
            first_epoch=data.first_epoch,
            settings=data.settings,
            order={} if data.order is None else data.order.saved_state(),
            python_states={} if data.order is None else data.order.python_states(),
            optimizers=optimizers,
            rates=[rate.numpy() for rate in trainee.learning_rates()],
            script=self._read_script(request, snapshot),
            logs=callback_state.storable(request.logs),
            metrics=snapshot.metrics,
            num_workers=self._participant.num_workers,
            local=snapshot.local,
            owner=self._store.backups.owner,
            script_steps=self._participant.script_steps(),
            earlier=script_backups.kept,
            saves={} if self._result is None else self._result.read_saves(),
            epoch_logs={} if self._result is None else self._result.read_logs(),
            is_after_steps=request.point is SavePoint.LAST_STEP,
            is_in_step=request.is_in_step,
        )

    def _read_script(self, request: SnapshotRequest, snapshot: Snapshot) -> dict[str, Any]:
        # A `fit` that continues a completed one must not be stopped again by the same cause.
        script = self._state.read(includes_stoppers=not request.is_final)
        if self._participant.is_chief and script.gaps.record_if_new():
            say(f"backups cannot hold all that training has changed: {script.gaps.describe()}")
        referenced = {**(script.referenced or {}), **snapshot.combined_outside}
        return script._replace(referenced=referenced)._asdict()

    def _read(self, variable: Any) -> Any:
        if self._setting.is_data_parallel:
            # This copies nothing; TensorFlow copies the variable when the next step writes it.
            return read([variable.value])[0]
        return variable.numpy()

    def _as_on_first_writer(
        self, own: Checkpoint | None, plan: SavePlan, team: CheckpointTeam
    ) -> Checkpoint | None:
        """Makes all copies of a checkpoint equal, without sending the variables.

        All workers hold the same variables, but some callbacks run only on the chief.
        """
        message = None
        if own is not None and self._index == plan.writers[0]:
            message = vars(dataclasses.replace(own, variables=[], local={}, saves={}))
        received = team.broadcast(message)
        if own is None or received is None or message is not None:
            return own
        common = Checkpoint(**received)
        return dataclasses.replace(
            common, variables=own.variables, local=own.local, saves=own.saves
        )
