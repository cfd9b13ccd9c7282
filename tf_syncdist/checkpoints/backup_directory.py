"""The directory that holds the checkpoints of one training, as one worker sees it.

A checkpoint is written under a temporary name and then renamed. Where that is impossible, a marker
file exists for as long as the checkpoint is incomplete. Older checkpoints are deleted only
afterwards, so neither an error nor a kill at any point loses the previous one.
"""

import contextlib
import errno
import math
import os
import secrets
import shutil
import uuid
from collections.abc import Callable, Collection, Iterable

from tf_syncdist.checkpoints import backup_names
from tf_syncdist.checkpoints.backup_names import (
    ASIDE,
    DAMAGED,
    INCOMPLETE,
    OUTDATED,
    UNFINISHED,
    BackupName,
)
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.storage import locations
from tf_syncdist.checkpoints.storage.interface import Contents
from tf_syncdist.checkpoints.storage.patience import Patience, StorageLimits
from tf_syncdist.checkpoints.storage.redaction import without_password

# How mounts report that they cannot rename files.
_NO_RENAME = (errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.EXDEV, errno.EINVAL)
_LIMITS = StorageLimits()


def new_training() -> int:
    """Returns a random value for `BackupName.training`."""
    return 1 + secrets.randbelow(2**32 - 1)


class BackupDirectory:
    """The backup files of one training. Methods that only delete files warn instead of raising.

    Args:
        path: A local path or a URL.
        keep: How many checkpoints are kept.
        warn: Called with a message for the user.
        limits: The deadlines and retries of storage calls.
        worker: The index of this worker, by which it recognizes its partial files after a restart.

    Attributes:
        given_path: The path or URL.
        path: The same without a password, for messages.
        location: The absolute path, or the URL.
        latest: The newest checkpoint that the job has restored or named. The directory deletes
            only this checkpoint and earlier ones of the same training.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        keep: int,
        warn: Callable[[str], None] = lambda _: None,
        limits: StorageLimits = _LIMITS,
        worker: int = 0,
    ) -> None:
        self.given_path = given = locations.normalized(path)
        self.path = without_password(given)
        self.location = given if locations.is_url(given) else os.path.abspath(given)
        self.latest: BackupName | None = None
        self._storage = locations.storage_at(path)
        self._can_rename = self._storage.can_rename
        self._keep, self._warn, self._worker = keep, warn, worker
        self._call = Patience(limits, self._warn_of_retry).call
        self._has_warned_of_deletion = False
        # The exemptions of `spare`, which need no file.
        self._damage_markers: list[str] = []

    def place(self, name: BackupName | str) -> str:
        return os.path.join(self.path, str(name))

    # Reading.

    def files(self) -> list[str]:
        """Returns the names of all files; raises an `OSError` unless they are known for sure."""
        return self._call(self._storage.names)

    def size(self, name: BackupName | str) -> int:
        return self._call(lambda: self._storage.size(str(name)))

    def modified(self, name: BackupName) -> float:
        return self._call(lambda: self._storage.modified(str(name)))

    def free_bytes(self) -> float:
        """Returns the free space; infinity if it is unknown, as for a bucket."""
        with contextlib.suppress(OSError):
            return self._call(lambda: shutil.disk_usage(self.location)).free or math.inf
        return math.inf

    def read(self, name: BackupName | str) -> bytes:
        """Returns the contents of a file. An `OSError` says nothing about the file's validity."""
        size = self.size(name)

        def read_whole() -> bytes:
            data = self._storage.read(str(name))
            if len(data) < size:
                raise OSError(errno.EIO, f"received only {len(data)} of {size} bytes")
            return data

        return self._call(read_whole, size)

    # Writing.

    def claim(self, token: int) -> None:
        """Writes a small file, which tests the storage and is visible to workers that share it."""
        self._put(backup_names.claim_of(token), b"A running job writes backups here.\n")

    def files_with_claim(self, token: int) -> list[str]:
        """Returns `files`, from a listing that has proved itself by showing this worker's claim."""

        def list_files() -> list[str]:
            files = self._storage.names()
            if token not in backup_names.claims_in(files):
                raise OSError(errno.EIO, "its listing lacks a file that was just written")
            return files

        return self._call(list_files)

    def save(
        self,
        checkpoint: Checkpoint,
        name: BackupName | None = None,
        files: list[str] | None = None,
        replaces: bool = False,
    ) -> str:
        """Writes a checkpoint, deletes the surplus ones, and returns its path.

        Args:
            checkpoint: The checkpoint.
            name: Its name; by default, one with a number above all others in the directory.
            files: The result of `files`, if the caller has just listed the directory.
            replaces: Whether to overwrite a file of that name, if that can be done atomically.

        Raises:
            OSError: If the checkpoint was not written. No checkpoint has been deleted then.
        """
        files = self.files() if files is None else files
        name = name or self._next_name(files)
        if str(name) in files and not (replaces and self._can_rename):
            # A worker that shares the directory was faster.
            return self.place(name)
        self.discard_partials(files, lambda other, _: other != name and name.supersedes(other))
        written = self._write(str(name), checkpoint.write, checkpoint.nbytes)
        if self._delete(written):
            files = [*(file for file in files if file not in (*written, str(name))), str(name)]
            self._delete(backup_names.surplus(files + self._damage_markers, name, self._keep))
        return self.place(name)

    def copy(self, name: BackupName, new_name: BackupName) -> None:
        """Writes a checkpoint again under another name, and deletes none."""
        data = self.read(name)
        self._delete(self._write(str(new_name), lambda file: file.write(data), len(data)))

    def spare(self, name: BackupName) -> None:
        """Exempts a checkpoint from deletion by this worker."""
        self._damage_markers.append(f"{name}{DAMAGED}")

    def mark_damaged(self, name: BackupName) -> None:
        """Exempts a checkpoint from deletion, also by later starts of the job."""
        self.spare(name)
        try:
            self._put(f"{name}{DAMAGED}", b"")
        except OSError as error:
            self._warn(f"could not mark {name} as damaged, so a later run may delete it: {error}")

    def mark_intact(self, name: BackupName) -> None:
        """Undoes `mark_damaged` for a checkpoint that the user has replaced with a valid copy."""
        self._delete([f"{name}{DAMAGED}"])

    def set_aside(self, name: BackupName) -> None:
        """Keeps later jobs from using a training, unless the user accepts it."""
        self._put(f"{name}{ASIDE}", b"")

    def mark_outdated(self, name: BackupName, owner: bytes) -> None:
        """Records a checkpoint's owner, so that later jobs need not read the whole file."""
        self._put(f"{name}{OUTDATED}", owner)

    def take_back(self, training: int, files: Collection[str]) -> None:
        """Undoes `set_aside` and `mark_outdated`."""
        own = (str(n) for n in backup_names.checkpoints_in(files) if n.training == training)
        self._delete(m for name in own for m in (name + ASIDE, name + OUTDATED) if m in files)

    def _next_name(self, files: Collection[str]) -> BackupName:
        numbers = [name.number for name in backup_names.checkpoints_in(files)]
        latest = self.latest or BackupName(-1, new_training())
        self.latest = BackupName(1 + max([latest.number, *numbers]), latest.training)
        return self.latest

    def _write(self, name: str, contents: Contents, nbytes: int) -> list[str]:
        """Writes a checkpoint; returns the marker that the caller must delete, if there is one."""
        if self._can_rename:
            self._call(lambda: self._write_and_rename(name, contents), nbytes)
        if self._can_rename:
            return []
        self._put(name + INCOMPLETE, b"")
        self._call(lambda: self._storage.write(name, contents), nbytes)
        return [name + INCOMPLETE]

    def _write_and_rename(self, name: str, contents: Contents) -> None:
        """Writes a checkpoint, or clears `_can_rename` if the mount refuses to rename."""
        unfinished = f"{name}.{self._worker}-{uuid.uuid4().hex}{UNFINISHED}"
        self._storage.write(unfinished, contents)
        try:
            self._storage.rename(unfinished, name)
        except OSError as error:
            with contextlib.suppress(OSError):
                self._storage.delete(unfinished)
            if error.errno not in _NO_RENAME:
                raise
            self._can_rename = False

    def _put(self, name: str, data: bytes) -> None:
        with contextlib.suppress(FileExistsError):
            self._call(lambda: self._storage.write(name, lambda file: file.write(data)))

    # Deleting.

    def tidy(self, files: Collection[str], live_tokens: Collection[int]) -> None:
        """Deletes those of `files` that interrupted jobs have left behind."""
        self._delete(backup_names.leftovers(files, live_tokens))

    def discard_partials(
        self, files: Collection[str], is_abandoned: Callable[[BackupName, int], bool]
    ) -> None:
        """Deletes the partial files that `is_abandoned` selects by checkpoint and writer."""
        partials = backup_names.partials_in(files)
        self._delete(file for file, name, worker in partials if is_abandoned(name, worker))

    def discard_incomplete(self, name: BackupName) -> None:
        """Deletes a file whose write was interrupted, so that it never was a checkpoint."""
        self._delete([str(name), f"{name}{INCOMPLETE}"])

    def release(self, token: int) -> None:
        """Deletes a worker's claim."""
        self._delete([backup_names.claim_of(token)])

    def release_all_except(self, live_tokens: Collection[int]) -> None:
        """Deletes the claims that killed workers have left behind."""
        # A remaining claim does no harm.
        with contextlib.suppress(OSError):
            for token in backup_names.claims_in(self.files()).difference(live_tokens):
                self.release(token)

    def clear(self, files: Collection[str], with_leftovers: bool) -> list[BackupName]:
        """Deletes the job's own checkpoints among `files`, and returns the checkpoints of others.

        Raises:
            OSError: If a file cannot be deleted.
        """
        marked = [*files, *self._damage_markers]
        own = [] if self.latest is None else backup_names.surplus(marked, self.latest, keep=0)
        leftovers = backup_names.leftovers(files, ()) if with_leftovers else []
        for file in (*leftovers, *own):
            self._delete_one(file)
        return backup_names.checkpoints_in(file for file in files if file not in own)

    def delete_if_empty(self) -> None:
        # An empty directory does no harm.
        with contextlib.suppress(OSError):
            self._call(self._storage.delete_directory)

    def _delete(self, files: Iterable[str]) -> bool:
        """Deletes files in order, up to the first failure; returns whether all are deleted."""
        for file in files:
            try:
                self._delete_one(file)
            except OSError as error:
                if not self._has_warned_of_deletion:
                    self._has_warned_of_deletion = True
                    self._warn(
                        f"could not delete {self.place(file)}: {error}. No progress is lost, but "
                        "old backups may accumulate there"
                    )
                return False
        return True

    def _delete_one(self, file: str) -> None:
        self._call(lambda: self._storage.delete(file))

    def _warn_of_retry(self, error: OSError) -> None:
        self._warn(f"retrying an access to {self.path}, which has failed: {error}")
