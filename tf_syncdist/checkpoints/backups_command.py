"""Lists the backups in a directory of `BackupAndRestore`, or chooses the one to resume from."""

import argparse
import datetime
import os
import sys
import time
from collections.abc import Collection, Sequence

from tf_syncdist.checkpoints import backup_list
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_list import ListedBackup
from tf_syncdist.checkpoints.directory_lock import DirectoryLock

_ERROR_STATUS = 2
_HEADINGS = ("FILE", "CALL", "EPOCH", "STEP", "AGE", "STATE")


def _warn(text: str) -> None:
    print(text, file=sys.stderr)


def _row(backup: ListedBackup, state: str) -> tuple[str, ...]:
    age = datetime.timedelta(seconds=max(0, round(time.time() - backup.modified)))
    call = "?" if backup.owner is None else str(backup.owner.number + 1)
    # As in the message of a resumed job, this is the epoch in which training continues.
    position = (backup.epoch, "end") if backup.is_complete else (backup.epoch + 1, backup.step)
    epoch, step = ("?", "?") if backup.problem else map(str, position)
    return str(backup.name), call, epoch, step, str(age), state


def _print(backups: Sequence[ListedBackup], files: Collection[str]) -> None:
    rows = [_HEADINGS, *(_row(one, backup_list.state_of(one, backups, files)) for one in backups)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())


def _use(directory: BackupDirectory, file: str) -> None:
    """Raises a `ValueError` if the next run could not resume from `file`."""
    backups = backup_list.read_all(directory, directory.files())
    chosen = next((one for one in backups if str(one.name) == os.path.basename(file)), None)
    if chosen is None or chosen.problem:
        problem = f", which is {chosen.problem}" if chosen else ""
        raise ValueError(
            f"--use must name a valid backup in {directory.path}. Received: --use={file!r}"
            f"{problem}. Run the command without --use to list them."
        )
    later = backup_list.of_later_calls(chosen, backups)
    for backup in later:
        # A job restores the results of its own run even if they are set aside.
        if backup.owner and backup.owner.is_closed and backup.owner.fingerprint.run.name:
            raise ValueError(
                f"A job with the same run ID would restore {backup.name} after this call, which "
                "would undo its new training. Move the backups of the later calls to another "
                "directory first."
            )
    name = backup_list.use(directory, chosen, backups)
    copied = "" if name == chosen.name else f", a copy of {chosen.name}"
    print(f"The next run resumes from {name}{copied}.")
    if later:
        print(f"The backups of {len(later)} later call(s) are set aside, so those train again.")
    print("If other hosts or later calls have their own directories, move those away first.")


def main(argv: Sequence[str]) -> int:
    """Runs the command, and returns its exit status."""
    parser = argparse.ArgumentParser("tf-syncdist backups", description=__doc__)
    parser.add_argument("directory", help="a path or a URL")
    parser.add_argument(
        "--use", metavar="FILE", help="resume from this backup next; no backup is deleted"
    )
    options = parser.parse_args(argv)
    try:
        directory = BackupDirectory(os.path.expanduser(options.directory), 1, _warn)
        files = directory.files()
        if options.use is not None and files:
            lock = DirectoryLock(directory, job=None)
            if pid := lock.try_to_acquire():
                raise ValueError(
                    f"A job (process {pid}) is using {directory.path}, and would write a newer "
                    "backup. Stop it first."
                )
            _use(directory, options.use)
        elif backups := backup_list.read_all(directory, files):
            _print(backups, files)
        else:
            raise ValueError(
                f"{directory.path} contains no backups. A script that succeeds deletes them; "
                "otherwise check the path."
            )
    except (OSError, ValueError) as error:
        _warn(f"tf-syncdist backups: error: {error}")
        return _ERROR_STATUS
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
