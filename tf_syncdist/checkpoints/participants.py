"""The ways in which a process takes part in checkpoints. `choose_participant` picks one, once.

    class              the process                            searches and writes
    Participant        uses no strategy of this package       by itself
    LoneParticipant    is a single worker                     by itself
    SyncParticipant    is a worker of a synchronous job       together with all workers
    AsyncParticipant   is a worker of an asynchronous job     only if it is the chief

The rest of the checkpointer calls their methods, and does not ask which kind it has.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import tensorflow as tf

from tf_syncdist.checkpoints import resume_messages
from tf_syncdist.checkpoints.async_resume import AsyncResume
from tf_syncdist.checkpoints.backup_search import FoundBackup, Team
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpoint_store import CheckpointStore, StoreAccess
from tf_syncdist.checkpoints.checkpoint_team import RESTORING, SAVING, CheckpointTeam
from tf_syncdist.checkpoints.job_backups import TeamOfOne
from tf_syncdist.checkpoints.save_effects import SavePoint
from tf_syncdist.checkpoints.storage import locations
from tf_syncdist.checkpoints.trainee import Setting, Trainee
from tf_syncdist.checkpoints.worker_state import WorkerState
from tf_syncdist.cluster.ports import machine_of
from tf_syncdist.errors import BackupError
from tf_syncdist.worker.fit_lifecycle import Fit, FitStart, StartKind
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

_NO_ERROR_BUFFERS = (
    "backups do not contain the error buffers of low-rank compression, so the result will differ "
    "slightly from that of an uninterrupted training"
)


class Loaded(NamedTuple):
    """The checkpoint to resume from, if there is one, and its path for messages."""

    checkpoint: Checkpoint | None = None
    place: str = ""


def choose_participant(setting: Setting, fit: Fit | None) -> Participant:
    worker = setting.worker
    if worker is None:
        return Participant(setting, StoreAccess())
    if worker.member is None:
        return LoneParticipant(setting, worker)
    assert fit is not None
    if worker.is_synchronous:
        return SyncParticipant(setting, worker, fit)
    return AsyncParticipant(setting, worker, fit)


class Participant:
    """A process without a strategy of this package, and the defaults for the other kinds.

    Attributes:
        access: How it uses the directory.
        num_workers: The size of its job.
        peers: The workers that take their steps together, including this one; or none.
    """

    num_workers = 1
    peers = range(0)

    def __init__(self, setting: Setting, access: StoreAccess) -> None:
        self.access = access
        self._setting, self._index = setting, access.worker_index

    @property
    def is_chief(self) -> bool:
        return self._setting.writes

    @property
    def takes_checkpoints(self) -> bool:
        """Whether it takes part in saving and deleting checkpoints."""
        return self.is_chief

    @property
    def is_catching_up(self) -> bool:
        """Whether it is skipping steps to reach its peers, and so has nothing to contribute."""
        return False

    def say_once(self, text: str) -> None:
        """Logs a notice once per job; without a strategy of this package, not at all."""

    def worker_state(
        self,
        trainee: Trainee,
        optimizers: Mapping[str, Sequence[int]],
        outside: Mapping[str, tf.Variable],
    ) -> WorkerState | None:
        """Returns the values that differ between workers; `None` if checkpoints omit them."""
        return None

    # Resuming.

    def load(self, store: CheckpointStore) -> Loaded:
        """Tests the storage, and returns the job's newest valid checkpoint."""
        if not self.is_chief:
            return self._load_without_search(store)
        return _record_search(store, self._search(store, TeamOfOne(self._index)))

    def raise_together(self, error: str, point: str) -> None:
        """Raises a `BackupError` if this process or any peer passes an `error` at this point."""
        if error:
            raise BackupError(error)

    def separate_seeds(self) -> None:
        """Derives this worker's random generators from the restored ones of another worker."""

    def on_restored(self, checkpoint: Checkpoint) -> None:
        """Updates the strategy's own state after the variables have been restored."""

    def keep_own(self, variables: list[tf.Variable]) -> None:
        """Sets the variables that the next step must not overwrite with the chief's."""

    def _search(
        self, store: CheckpointStore, team: Team, lacks_state: bool = False
    ) -> FoundBackup | None:
        self.raise_together(store.acquire_lock(), "lock")
        return store.keeper.search(team, lacks_state)

    def _load_without_search(self, store: CheckpointStore) -> Loaded:
        store.history.is_used = True
        # If the chief fails for an outage, this worker must not start from scratch instead.
        store.backups.list_checkpoints()
        return Loaded()

    # Saving.

    def announce_grace(self, seconds: float) -> None:
        """Notifies the job for how long this worker defers SIGTERM."""

    def has_common_weights(self, epoch: int) -> bool:
        """Compares the weights with the peers', and returns whether this worker is up to date."""
        return True

    def meet(self, point: SavePoint, epoch: int) -> CheckpointTeam | None:
        """Returns the team of the next checkpoint; `None` if it needs no collectives."""
        return None

    def may_save(self, is_epoch_end: bool) -> bool:
        """Returns whether the last step is committed, so that the job will not recompute it."""
        return True

    def script_steps(self) -> int:
        """Returns the value for `Checkpoint.script_steps`."""
        return 0


class _WorkerParticipant(Participant):
    """The part that is common to the workers of all strategies of this package."""

    def __init__(self, setting: Setting, worker: Worker, access: StoreAccess) -> None:
        super().__init__(setting, access)
        self.num_workers = worker.role.num_workers
        self._worker = worker

    @property
    def is_chief(self) -> bool:
        return self._worker.is_chief

    def say_once(self, text: str) -> None:
        self._worker.say_once(text)

    def worker_state(
        self,
        trainee: Trainee,
        optimizers: Mapping[str, Sequence[int]],
        outside: Mapping[str, tf.Variable],
    ) -> WorkerState | None:
        if not self._setting.is_data_parallel:
            return None
        return WorkerState(
            self._worker,
            trainee.variables(optimizers),
            trainee.metric_variables(),
            trainee.recurrent_states(),
            outside,
            self._setting.is_elastic,
            trainee.gradient_scale(),
        )

    def separate_seeds(self) -> None:
        if self._index:
            self._worker.seeds.fold()

    def on_restored(self, checkpoint: Checkpoint) -> None:
        if checkpoint.script_steps:
            self._worker.restored_steps = checkpoint.script_steps - self._setting.count_steps()


class LoneParticipant(_WorkerParticipant):
    """The only worker of its job."""

    def __init__(self, setting: Setting, worker: Worker) -> None:
        access = StoreAccess(worker, worker.role.task_index, has_common_result=True)
        super().__init__(setting, worker, access)

    def script_steps(self) -> int:
        return self._setting.count_steps() + self._worker.restored_steps


class SyncParticipant(_WorkerParticipant):
    """A worker that searches, saves and fails together with its peers."""

    def __init__(self, setting: Setting, worker: Worker, fit: Fit) -> None:
        access = StoreAccess(
            worker,
            worker.role.task_index,
            machine=machine_of(worker.role.address),
            job=worker.session.job_seed,
            is_late=fit.start.is_late,
            has_common_result=True,
        )
        super().__init__(setting, worker, access)
        self.peers = range(self.num_workers)

    @property
    def takes_checkpoints(self) -> bool:
        return True

    @property
    def is_catching_up(self) -> bool:
        return self._worker.controller.step.is_ahead

    def load(self, store: CheckpointStore) -> Loaded:
        if self.access.is_late:
            # It restores the state of a peer instead.
            store.backups.join_late()
            return Loaded()
        team = CheckpointTeam(self._worker, RESTORING, "search")
        found = self._search(store, team, self._worker.controller.step.lag.lacks_state)
        return _record_search(store, found)

    def raise_together(self, error: str, point: str) -> None:
        message = f"On worker {self._index}: {error}" if error else None
        received = CheckpointTeam(self._worker, RESTORING, point).broadcast(message)
        if error or received:
            raise BackupError(error or received)

    def on_restored(self, checkpoint: Checkpoint) -> None:
        super().on_restored(checkpoint)
        if self._setting.has_error_feedback:
            self._worker.registry.reset_compression()
            self.say_once(_NO_ERROR_BUFFERS)

    def keep_own(self, variables: list[tf.Variable]) -> None:
        self._worker.common_state.keep_own(variables)

    def announce_grace(self, seconds: float) -> None:
        self._worker.session.ends.announce_grace(seconds)

    def has_common_weights(self, epoch: int) -> bool:
        CheckpointTeam(self._worker, SAVING, epoch, "weights").compare_weights()
        return not self.is_catching_up

    def meet(self, point: SavePoint, epoch: int) -> CheckpointTeam:
        with self._worker.controller.up_to_date():
            return CheckpointTeam(self._worker, SAVING, epoch, point.value)

    def may_save(self, is_epoch_end: bool) -> bool:
        return self._worker.may_save(is_epoch_end)


class AsyncParticipant(_WorkerParticipant):
    """A worker whose chief saves alone, and sends the loaded checkpoint to the other workers."""

    def __init__(self, setting: Setting, worker: Worker, fit: Fit) -> None:
        access = StoreAccess(worker, worker.role.task_index, job=worker.session.job_seed)
        super().__init__(setting, worker, access)
        self._fit = fit
        self._resume = AsyncResume(worker.session, fit.number)

    def load(self, store: CheckpointStore) -> Loaded:
        if self.is_chief:
            return self._load_as_chief(store)
        if self._fit.start.is_late:
            return self._load_without_search(store)
        return self._load_from_chief(store)

    def _load_as_chief(self, store: CheckpointStore) -> Loaded:
        def search() -> FoundBackup | None:
            return self._search(store, TeamOfOne(self._index))

        found = search() if self._fit.start.is_late else self._resume.search_and_send(search)
        machines = set(map(machine_of, self._worker.role.workers))
        if len(machines) > 1 and not locations.is_url(store.directory.path):
            say(
                "with an asynchronous strategy, only the chief writes and reads backups. Unless "
                f"all hosts share {store.directory.path}, they are lost with the chief's host"
            )
        return _record_search(store, found)

    def _load_from_chief(self, store: CheckpointStore) -> Loaded:
        is_first_use = not store.history.is_used
        store.history.is_used = True
        report = self._resume.receive_report()
        if report is None:
            # After the first use, the checkpoints may be those of an earlier call.
            if store.backups.list_checkpoints() and is_first_use:
                raise BackupError(resume_messages.unsearched(store.directory.path))
            say(resume_messages.without_chief(self._index))
            return Loaded()
        if not report.place:
            return Loaded()
        checkpoint = self._resume.receive_checkpoint()
        if checkpoint is None:
            self._join_without_checkpoint(report.place, report.epoch, store.backups.owner.epochs)
        return Loaded(checkpoint, report.place)

    def _join_without_checkpoint(self, place: str, epoch: int, epochs: int) -> None:
        # Only the job's first central model is certain to come from the chief.
        if self._fit.number > 1 or epoch >= epochs:
            raise BackupError(
                f"Worker {self._index} cannot resume from {place}, because it was "
                "disconnected or far behind when the chief sent that backup. Restart this worker "
                "or the job."
            )
        self._fit.start = FitStart(StartKind.REJOINING, epoch)
        say(
            f"worker {self._index} has missed the chief's backup, so it resumes from the job's "
            "model with a new optimizer state"
        )


def _record_search(store: CheckpointStore, found: FoundBackup | None) -> Loaded:
    loaded = Loaded() if found is None else Loaded(found.checkpoint, found.place)
    store.keeper.after_search(loaded.checkpoint)
    return loaded
