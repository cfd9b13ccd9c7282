"""Writes checkpoints on a thread, so that training does not wait for the disk."""

import threading
from collections.abc import Callable

from tf_syncdist.training.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.training.checkpoints.checkpoint import Checkpoint


class BackgroundWriter:
    """Writes one checkpoint at a time. If the disk falls behind, only the newest one waits.

    Args:
        directory: Where to write.
        warn: Called with the message about a failed write. Training continues after one.

    Attributes:
        last_path: The file of the last checkpoint; `None` if writing it has failed.
    """

    def __init__(self, directory: BackupDirectory, warn: Callable[[str], None]) -> None:
        self.last_path: str | None = None
        self._directory = directory
        self._warn = warn
        self._changed = threading.Condition()
        self._waiting: Checkpoint | None = None
        self._is_writing = False

    def submit(self, checkpoint: Checkpoint) -> None:
        with self._changed:
            self._waiting = checkpoint
            if not self._is_writing:
                self._is_writing = True
                threading.Thread(target=self._run, name="tf_syncdist_backup").start()

    def wait(self, seconds: float) -> bool:
        """Returns whether all submitted checkpoints have been handled within a time limit."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._is_writing, seconds)

    def _run(self) -> None:
        while (checkpoint := self._take()) is not None:
            try:
                self.last_path = self._directory.save(checkpoint)
            except Exception as error:  # noqa: BLE001 - no caller could catch it on this thread
                self.last_path = None
                self._warn(
                    f"could not write a backup to {self._directory.place('')}: {error}. Training "
                    "continues, and the previous backup is kept. Check the free space and the "
                    "permissions there"
                )

    def _take(self) -> Checkpoint | None:
        with self._changed:
            checkpoint, self._waiting = self._waiting, None
            self._is_writing = checkpoint is not None
            self._changed.notify_all()
            return checkpoint
