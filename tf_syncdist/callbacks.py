"""Keras callbacks for multi-worker jobs."""

import os
import time

import keras

from tf_syncdist.checkpoints.backup_schedule import GRACE_SECONDS, SAVE_SECONDS, BackupOptions
from tf_syncdist.checkpoints.storage.locations import storage_at
from tf_syncdist.checkpoints.trainee import Setting
from tf_syncdist.errors import SyncDistError
from tf_syncdist.keras_hooks.fit_hooks import hooks_of
from tf_syncdist.keras_hooks.resumable_fit import BackupCallback, ResumableFit
from tf_syncdist.observability.reports import Report, epoch_numbers

__all__ = ["BackupAndRestore", "JobReport"]


class BackupAndRestore(BackupCallback):
    """Saves checkpoints during `fit`, so that a restarted job resumes where it stopped.

    Pass it to `fit` on all workers. Backups are written in the background: once if the hosts share
    the directory, and otherwise on every host. A restarted job restores the newest valid backup of
    any host. On SIGTERM, the job completes its current step, saves a backup, and exits.
    Workers that lose their aggregator or quorum save their last completed step before they raise.

    A backup holds the variables that the step uses, the position in the input, the random
    generators of all workers, the metrics of the unfinished epoch, the history, the state of
    `EarlyStopping`, `ReduceLROnPlateau`, `ModelCheckpoint` (with its best model) and
    `SwapEMAWeights`, and the attributes that training has changed in your own callbacks. To choose
    a callback's state yourself, give it the methods `get_backup_state()` and
    `set_backup_state(state)`. Nothing in a backup is pickled.

    A `fit` that an earlier run has completed restores its result, and an unfinished one resumes.
    Both raise if they have another model, loss, optimizer or data. A backup stores the job's seed,
    with which the launcher starts the script again, so that random splits repeat.

    With `SyncReplicasStrategy`, the resumed job ends with the same result as an uninterrupted one.
    Another number of workers can resume it too, which changes rounding and random draws, for
    example. Other strategies repeat the interrupted epoch. See docs/checkpoints.md.

    Args:
        directory: Directory for the backups. It can serve all `fit` calls. A URL such as
            "gs://bucket/digits" is accessed through `tf.io.gfile`, and one that TensorFlow does
            not support, such as "s3://bucket/digits", through fsspec.
        save_freq: "epoch" saves after each epoch. An integer also saves after that many steps.
            Default: "epoch".
        keep: How many backups are kept. With more than one, a job whose newest backup is damaged
            resumes from the one before it. Default: 1.
        delete_checkpoint: Whether to delete the backups of a completed `fit` when the script has
            succeeded. If `False`, a later `fit` continues from the last one. Default: `True`.
        save_seconds: Also saves whenever this many seconds have passed since the last backup.
            `None` turns that off. Default: 600.
        grace_seconds: How long a worker may take after SIGTERM to complete its step and save. With
            0, it exits at once. Default: 25, because Kubernetes and Slurm send SIGKILL after 30 s.

    Raises:
        ValueError: If an argument is invalid.
        BackupError: At the beginning of `fit`, on all workers, if the directory cannot be listed
            or written, if all backups are damaged, or if the directory holds a training of another
            experiment.

    Examples:
        >>> import keras, numpy, tempfile
        >>> model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        >>> model.compile("sgd", "mse")
        >>> backup = BackupAndRestore(tempfile.mkdtemp())
        >>> x, y = numpy.ones((8, 2)), numpy.ones((8, 1))
        >>> history = model.fit(x, y, epochs=2, verbose=0, callbacks=[backup])
    """

    def __init__(
        self,
        directory: str | os.PathLike,
        save_freq: str | int = "epoch",
        keep: int = 1,
        delete_checkpoint: bool = True,
        save_seconds: float | None = SAVE_SECONDS,
        grace_seconds: float = GRACE_SECONDS,
    ) -> None:
        super().__init__()
        self.options = BackupOptions(
            directory, save_freq, keep, delete_checkpoint, save_seconds, grace_seconds
        )
        # Rejects an unsupported URL now, and not only in `fit`.
        storage_at(directory)
        # Receives the events that a strategy of this package would deliver to `fit` directly.
        self._standalone = keras.callbacks.Callback()

    def on_train_begin(self, logs: dict | None = None) -> None:
        """Restores the newest backup. Called by Keras."""
        fit, self._standalone = self.fit, keras.callbacks.Callback()
        if fit is None:
            hooks = hooks_of(self.model.distribute_strategy)
            setting = Setting(writes=hooks is None or hooks.worker.is_chief)
            fit = self._standalone = ResumableFit(self.options, setting, self.model)
        fit.prepare(self.params)
        self._standalone.on_train_begin(logs)

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        """Records the start of an epoch. Called by Keras."""
        self._standalone.on_epoch_begin(epoch, logs)

    def on_train_batch_begin(self, batch: int, logs: dict | None = None) -> None:
        """Records the start of a step. Called by Keras."""
        self._standalone.on_train_batch_begin(batch, logs)

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        """Saves a backup if one is due after this step. Called by Keras."""
        self._standalone.on_train_batch_end(batch, logs)

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        """Records the end of an epoch for its backup. Called by Keras."""
        self._standalone.on_epoch_end(epoch, logs)
        if self.fit is not None:
            self.fit.checkpointer.during_epoch_end()

    def on_train_end(self, logs: dict | None = None) -> None:
        """Records the end of training. Called by Keras."""
        self._standalone.on_train_end(logs)


class JobReport(keras.callbacks.Callback):
    """Adds the job's speed and straggler statistics to the logs at the end of each epoch.

    Pass it to `fit` on all workers, and list it before the callbacks that record the logs, such as
    `TensorBoard`, `CSVLogger` and, on worker 0, MLflow's callback. The log keys start with `job_`;
    see docs/monitoring.md. With an asynchronous strategy, the callback adds nothing.

    Examples:
        >>> import keras, numpy
        >>> model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        >>> model.compile("sgd", "mse")
        >>> x, y = numpy.ones((8, 2)), numpy.ones((8, 1))
        >>> history = model.fit(x, y, verbose=0, callbacks=[JobReport()])
    """

    def __init__(self) -> None:
        super().__init__()
        self._before: Report | None = None
        self._began = 0.0

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        """Reads the job's counters before the first epoch. Called by Keras."""
        if self._before is None:
            self._before = self._report()
            self._began = time.monotonic()

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        """Adds the epoch's `job_` statistics to `logs`. Called by Keras."""
        before, began = self._before, self._began
        self._before, self._began = self._report(), time.monotonic()
        if logs is not None and before is not None and self._before is not None:
            logs.update(epoch_numbers(before, self._before, self._began - began))

    def _report(self) -> Report | None:
        ask = getattr(self.model.distribute_strategy, "report", None)
        if ask is None:
            return None
        try:
            found = ask()
        except SyncDistError:
            # The service is away for a moment. An epoch without numbers is no reason to end.
            return None
        return found if isinstance(found, Report) else found.rounds
