"""Deletes the results of a script that has ended, or sets them aside.

The launcher runs this module on each host; see `cluster/result_list.py`. The workers also
call `clean_up` as they exit.

The launcher's cleanup is a new process, so it lacks a storage client that the script has configured
in Python. Such results stay set aside if the script ends with `sys.exit`.
"""

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterable

from tf_syncdist.checkpoints import backup_names
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_matching import ACCEPT_VARIABLE
from tf_syncdist.checkpoints.backup_names import BackupName
from tf_syncdist.checkpoints.storage.redaction import without_password
from tf_syncdist.cluster import result_list
from tf_syncdist.cluster.result_list import ListedResult


def clean_up(results: Iterable[ListedResult], deletes: bool, warn: Callable[[str], None]) -> str:
    """Deletes the job's own results if `deletes` is set, and sets all others aside.

    Returns:
        A message that says how to use the job's own results, if they were set aside.
    """
    latest: dict[tuple[str, int], ListedResult] = {}
    # If a training is listed both ways, the job has come to own it.
    for result in sorted(results, key=lambda result: (result.is_own, result.name)):
        latest[result.location, result.name[1]] = result
    paths, tidied = [], set()
    for result in latest.values():
        name = BackupName(*result.name)
        try:
            directory = BackupDirectory(result.location, 1, warn)
        except ValueError as error:
            warn(f"could not clean up the backups of completed `fit` calls: {error}")
            continue
        if result.is_own and result.location not in tidied:
            tidied.add(result.location)
            directory.release_all_except(())
        if deletes and result.is_own and delete(directory, name, warn):
            continue
        if set_aside(directory, name, warn) and result.is_own and not deletes:
            paths.append(directory.path)
    if not paths:
        return ""
    places = paths[0] if len(set(paths)) == 1 else f"{paths[0]} and other directories"
    return (
        f"the results of {len(paths)} completed `fit` call(s) are set aside in {places}, so the "
        f"next run trains again. To restore them instead, run it with {ACCEPT_VARIABLE}=1"
    )


def delete(directory: BackupDirectory, name: BackupName, warn: Callable[[str], None]) -> bool:
    """Deletes a result and the earlier checkpoints of its training; returns whether it could."""
    # After SIGTERM, a host writes the last epoch and then the result.
    directory.latest = name.successor
    try:
        files = directory.files()
        directory.discard_partials(files, lambda other, _: other.training == name.training)
        if any(map(directory.latest.supersedes, backup_names.checkpoints_in(files))):
            directory.clear(files, with_leftovers=False)
            directory.delete_if_empty()
    except OSError as error:
        warn(f"the completed backups in {directory.path} could not be deleted: {error}")
        return False
    return True


def set_aside(
    directory: BackupDirectory, name: BackupName, warn: Callable[[str], None]
) -> BackupName | None:
    """Marks and returns the newest checkpoint of a training, if the directory has one."""
    try:
        names = backup_names.checkpoints_in(directory.files())
        own = [other for other in names if other.training == name.training]
        if own:
            directory.set_aside(own[-1])
    except OSError as error:
        warn(
            f"could not set the backups in {directory.path} aside: {error}. The next run restores "
            "them, unless they are set aside already or the script has changed"
        )
        return None
    return max(own, default=None)


def take_back(results: Iterable[ListedResult], warn: Callable[[str], None]) -> None:
    """Lets the next run resume from results that the chief has set aside."""
    for location, training in {(result.location, result.name[1]) for result in results}:
        try:
            directory = BackupDirectory(location, 1, warn)
            directory.take_back(training, directory.files())
        except (OSError, ValueError) as error:
            warn(
                f"the result of a completed `fit` call stays set aside: {error}. To resume from "
                f"it, run the script with {ACCEPT_VARIABLE}=1"
            )


def _can_reach(location: str, warn: Callable[[str], None]) -> bool:
    try:
        BackupDirectory(location, 1, warn).files()
    except (OSError, ValueError) as error:
        warn(
            f"the launcher cannot reach {without_password(location)} to clean it up: {error}. "
            "The results that the chief has set aside stay there, and the next run trains again "
            f"unless you set {ACCEPT_VARIABLE}=1. If the script configures the storage, use "
            "environment variables for that"
        )
        return False
    return True


def main() -> None:
    say = functools.partial(print, file=sys.stderr)
    results = []
    for result, environment, working_directory in result_list.read():
        results.append(result)
        os.environ.update(environment)
        with contextlib.suppress(OSError):
            os.chdir(working_directory)
    settled = {result.name[1] for result in results if result.is_settled}
    results = [result for result in results if result.name[1] not in settled]
    # Otherwise each result would wait for its own retries.
    reachable = {where for where in {one.location for one in results} if _can_reach(where, say)}
    results = [result for result in results if result.location in reachable]
    if sys.argv[1:] == [result_list.KEEP]:
        take_back(results, say)
    elif message := clean_up(results, sys.argv[1:] == [result_list.DELETE], say):
        say(message)


if __name__ == "__main__":
    main()
