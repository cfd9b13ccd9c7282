"""Describes the backups in a directory, and chooses the one to resume from. No TensorFlow."""

import io
import zipfile
from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.checkpoints import backup_names, migration
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_matching import BackupOwner
from tf_syncdist.checkpoints.backup_names import ASIDE, INCOMPLETE, OUTDATED, BackupName


class ListedBackup(NamedTuple):
    """One checkpoint file.

    Attributes:
        modified: The Unix time at which it was written.
        problem: Why it cannot be read; empty if it can.
        epoch: The number of complete epochs.
        step: The number of complete steps in the next epoch.
        owner: The call that wrote it; `None` if that is unknown.
        is_complete: Whether that call has completed.
    """

    name: BackupName
    modified: float
    problem: str = ""
    epoch: int = 0
    step: int = 0
    owner: BackupOwner | None = None
    is_complete: bool = False


def read_all(directory: BackupDirectory, files: Collection[str]) -> list[ListedBackup]:
    """Returns the checkpoints among a directory's `files`, oldest first."""
    return [_read(directory, name, files) for name in backup_names.checkpoints_in(files)]


def _read(directory: BackupDirectory, name: BackupName, files: Collection[str]) -> ListedBackup:
    listed, data = ListedBackup(name, directory.modified(name)), directory.read(name)
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as members:
            if damaged := members.testzip():
                raise ValueError(f"{damaged} has a wrong checksum")
        with np.load(io.BytesIO(data), allow_pickle=False) as archive:
            fields = migration.read_fields_without_arrays(archive)
        owner = BackupOwner.parse(fields["owner"]) if fields.get("owner") else None
    except Exception:  # noqa: BLE001 - damage can lead to almost any exception
        is_unfinished = f"{name}{INCOMPLETE}" in files
        return listed._replace(problem="not fully written" if is_unfinished else "damaged")
    epoch, step = fields["epoch"], fields.get("step", 0)
    # A call that keeps no result may not have recorded its epochs either.
    has_all_epochs = bool(owner and owner.keeps_result and 0 < owner.epochs <= epoch)
    is_complete = fields.get("result") is not None or has_all_epochs
    return listed._replace(epoch=epoch, step=step, owner=owner, is_complete=is_complete)


def state_of(backup: ListedBackup, backups: Sequence[ListedBackup], files: Collection[str]) -> str:
    """Returns what the next run of an unchanged script does with a backup, in a few words."""
    training = backup.name.training
    if backup.problem:
        return backup.problem
    if any(b.name > backup.name and b.name.training == training for b in backups if not b.problem):
        return "older"
    for marker, state in ((ASIDE, "set aside"), (OUTDATED, "outdated")):
        if any(name.training == training for name in backup_names.marked(files, marker)):
            return state
    return "completed" if backup.is_complete else "next to resume"


def of_later_calls(chosen: ListedBackup, backups: Sequence[ListedBackup]) -> list[ListedBackup]:
    """Returns the newest backup of each call that may have built on the chosen one's result."""
    newest = {backup.name.training: backup for backup in backups if backup.owner is not None}
    own = newest.get(chosen.name.training, chosen)
    # A call resumes nothing again once its result is restored, so its later calls stay valid.
    if chosen.owner is None or (chosen.is_complete and chosen is own):
        return []
    return [
        backup
        for backup in newest.values()
        if backup is not own and backup.owner and backup.owner.number > chosen.owner.number
    ]


def use(
    directory: BackupDirectory, chosen: ListedBackup, backups: Sequence[ListedBackup]
) -> BackupName:
    """Makes a copy of `chosen` the directory's newest checkpoint, and returns its name."""
    # If this is interrupted, no later call may be left to undo the earlier call's new training.
    for later in of_later_calls(chosen, backups):
        directory.set_aside(later.name)
    name = chosen.name
    if chosen is not backups[-1]:
        name = BackupName(backups[-1].name.number + 1, name.training)
        directory.copy(chosen.name, name)
    directory.take_back(name.training, directory.files())
    return name
