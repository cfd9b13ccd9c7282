"""Owns the backup directory during one training: its lock, and the writes in the background."""

import contextlib
import functools
import socket
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from tf_syncdist.checkpoints import resume_messages
from tf_syncdist.checkpoints.background_writer import BackgroundWriter
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_matching import BackupOwner
from tf_syncdist.checkpoints.backup_roster import SavePlan
from tf_syncdist.checkpoints.backup_schedule import BackupOptions
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.directory_lock import DirectoryLock
from tf_syncdist.checkpoints.finite_weights import FiniteWeights
from tf_syncdist.checkpoints.job_backups import JobBackups
from tf_syncdist.checkpoints.result_keeper import CallDescription, ResultKeeper
from tf_syncdist.checkpoints.script_backups import can_outlive_fit, script_backups
from tf_syncdist.cluster import departures
from tf_syncdist.worker.fit_lifecycle import FitResult
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

# Training waits this long for a small checkpoint, so that it survives a crash right afterwards.
_SMALL_BYTES, _SMALL_SECONDS = 2**20, 0.5
# The limit for the last write when training ends.
_FLUSH_SECONDS = 3600.0
# Workers that give up together write this far apart, so that one copy serves a shared directory.
_STAGGER_SECONDS, _MAX_STAGGERED = 0.25, 8
# How long after its grace period the previous job may still be exiting.
_EXIT_SECONDS = 5.0


class StoreAccess(NamedTuple):
    """Describes the process that uses a directory.

    Attributes:
        worker: Its worker; `None` without a strategy of this package.
        worker_index: That worker's index.
        machine: Its host's address, if workers on other hosts may write too.
        job: See `DirectoryLock`.
        is_late: Whether it joins a synchronous training whose search for checkpoints is over.
        has_common_result: Whether all workers end with the same result, so that it can be saved.
    """

    worker: Worker | None = None
    worker_index: int = 0
    machine: str | None = None
    job: int | None = None
    is_late: bool = False
    has_common_result: bool = False

    @property
    def is_always_closed(self) -> bool:
        """Whether the checkpointer is closed even if `fit` fails, which Keras alone does not do.

        Otherwise, it must not hold a lock, defer SIGTERM, or leave a write pending.
        """
        return self.worker is not None


class CheckpointStore:
    """The storage of one training. Its methods are listed in the order of their use.

    Args:
        options: The user's arguments.
        access: Describes this process.
        call: Describes the `fit` call.
        is_ending: Returns whether no further step follows. The writing thread calls it.
        is_signaled: Returns whether SIGTERM has arrived; likewise.

    Attributes:
        saves_result: Whether the final checkpoint includes the result of the training.
        deletes_at_end: Whether the checkpoints are deleted once they have served their purpose.
    """

    def __init__(
        self,
        options: BackupOptions,
        access: StoreAccess,
        call: CallDescription,
        is_ending: Callable[[], bool],
        is_signaled: Callable[[], bool],
    ) -> None:
        self._options, self._access = options, access
        self._is_ending, self._is_signaled = is_ending, is_signaled
        self.directory = BackupDirectory(
            options.directory, options.keep, say, worker=access.worker_index
        )
        self.history = script_backups.history_of(self.directory)
        self.deletes_at_end = options.delete_checkpoint
        is_result_kept = can_outlive_fit() or not options.delete_checkpoint
        self.saves_result = access.has_common_result and is_result_kept

        owner = BackupOwner(
            call.identity,
            fingerprint=call.inputs.fingerprint(),
            epochs=call.epochs,
            keeps_result=self.saves_result,
        )
        # Containers may have the same address or the same name, but hardly both.
        host = f"{socket.gethostname()} {access.machine}"
        self.backups = JobBackups(
            self.directory, access.worker_index, host, say, owner, self.history
        )
        self.keeper = ResultKeeper(access.worker, self.directory, self.backups, call.inputs)

        self._lock = DirectoryLock(self.directory, access.job)
        self._writer = BackgroundWriter(self._warn_of_failed_write)
        self._finite = FiniteWeights()
        self._has_refused_write = False

    @contextlib.contextmanager
    def opening(self) -> Iterator[None]:
        """Surrounds the search for a checkpoint. The directory stays locked only if it succeeds."""
        try:
            yield
        except BaseException:
            self._lock.release()
            raise
        self.history.has_been_locked = True
        if self._access.is_always_closed:
            self._lock.hold()

    def acquire_lock(self) -> str:
        """Waits for any other job in the directory; returns an error message if it does not end."""
        # Of two jobs, the one that has used the directory before must not be the one that stops.
        if self.history.has_been_locked or not self._access.is_always_closed:
            return ""
        return self._lock.acquire(self._options.grace_seconds + _EXIT_SECONDS, say)

    def adopt(self, restored: Checkpoint, epochs: int) -> None:
        """Takes responsibility for the checkpoint from which a call with `epochs` resumes."""
        if self.backups.lacks_restored:
            self._writer.submit(lambda: self.backups.copy_restored(restored))
        if restored.is_past(epochs):
            # It holds the progress of a longer training, or of a later `fit` of this program.
            self.deletes_at_end = False

    def begin(self, finite: FiniteWeights) -> None:
        """From now on, refuses to write checkpoints in which `finite` finds NaN or Inf."""
        self._finite = finite

    def would_refuse_variables(self) -> bool:
        """Returns whether NaN or Inf has ruined the variables as they are now."""
        return bool(self._finite.damage())

    def write(self, checkpoint: Checkpoint, plan: SavePlan, result: FitResult | None) -> None:
        """Starts to write a checkpoint. A failure is logged, and does not stop training."""
        self._writer.submit(functools.partial(self._write_now, checkpoint, plan, result))
        if not self._access.is_always_closed:
            self._writer.wait(_FLUSH_SECONDS)
        elif checkpoint.nbytes <= _SMALL_BYTES:
            self._writer.wait(_SMALL_SECONDS)

    def write_alone(self, checkpoint: Checkpoint, is_named: bool, has_earlier: bool) -> None:
        """Writes the checkpoint of a worker that has lost its job; see `JobBackups.plan_alone`."""
        index = self._access.worker_index
        self.flush()
        time.sleep(_STAGGER_SECONDS * min(index, _MAX_STAGGERED))
        if (plan := self.backups.plan_alone(is_named, has_earlier)) is not None:
            self.write(checkpoint, plan, None)
            self.flush()
            if self._writer.last_path:
                say(f"worker {index} has lost its job, and saved {self._writer.last_path}")

    def wait_before_exit(self, announces: bool) -> None:
        """Waits for the writes after SIGTERM, and logs the new file if it `announces` one."""
        self._writer.wait(_FLUSH_SECONDS)
        if announces and self._writer.last_path:
            say(f"received SIGTERM and saved {self._writer.last_path}")

    def flush(self) -> None:
        if not self._writer.wait(_FLUSH_SECONDS):
            say(f"a backup is still being written after {_FLUSH_SECONDS:g} s; check the disk")

    def delete_checkpoints(self) -> None:
        latest = self.directory.latest
        self.backups.clear()
        if latest is not None:
            self.history.closed.add(latest.training)

    def detach(self) -> None:
        """Replaces `close`: passes the lock to the script, and the wait to its next `fit` call."""
        script_backups.keep_lock(self._lock)
        written = self._writer.after_writes(self.backups.close, _FLUSH_SECONDS)
        self.history.wait_for_write = functools.partial(written.wait, _FLUSH_SECONDS)

    def close(self) -> None:
        self.backups.close()
        self._lock.release()

    # These run on the writing thread.

    def _write_now(self, checkpoint: Checkpoint, plan: SavePlan, result: FitResult | None) -> str:
        damage = self._finite.damage(checkpoint.variables)
        if damage and not self._has_refused_write:
            say(resume_messages.not_finite(self._access.worker_index, damage, self.backups.saved))
        self._has_refused_write = bool(damage)
        if damage:
            self._report_write(error=damage)
            return ""
        if result is not None:
            checkpoint = checkpoint.with_result(result)
            checkpoint.owner = self.backups.owner._replace(is_closed=self.deletes_at_end)
        path = self.backups.save(checkpoint, plan)
        self._report_write(has_saved=bool(path))
        if path:
            position = f"epoch {checkpoint.epoch + 1}, step {checkpoint.step}"
            departures.record(checkpoint=path, checkpoint_position=position)
        if self._access.is_late and not self._is_ending():
            # On a host with a new disk, only this write has created the directory.
            self._lock.hold()
        return path

    def _report_write(self, has_saved: bool = False, error: str = "") -> None:
        if (worker := self._access.worker) is not None and worker.is_open:
            worker.session.training_reports.after_write(has_saved, error)

    def _warn_of_failed_write(self, error: Exception) -> None:
        self._report_write(error=str(error) or type(error).__name__)
        saved = self.backups.saved
        restart = f"resumes from {saved}" if saved else "finds no new backup there"
        if self._is_signaled() or self._is_ending():
            consequence = f"Training is ending without this backup; a restarted job {restart}"
        else:
            consequence = f"Training continues; until a write succeeds, a restarted job {restart}"
        if self.backups.has_other_writers:
            consequence += ", unless another host has a newer one"
        say(f"could not write a backup to {self.directory.path}: {error}. {consequence}")
