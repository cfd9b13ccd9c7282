"""Lists the backups on a host whose fate depends on the exit status of the launcher's job.

A process cannot see its own exit status. So the chief sets its results aside as it exits, and when
the job has ended, a cleanup task on each host deletes them or makes them usable again. The list is
a file without a name. It never leaves its host, because it holds the workers' environment, which
may configure a storage client.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from typing import NamedTuple

from tf_syncdist.cluster import unnamed_files

_VARIABLE = "TF_SYNCDIST_RESULT_LIST"

CLEANUP_MODULE = "tf_syncdist.checkpoints.result_cleanup"
DELETE, SET_ASIDE, KEEP = "delete", "set_aside", "keep"
"""The arguments of the cleanup task."""


class ListedResult(NamedTuple):
    """A backup.

    Attributes:
        location: The absolute path or the URL of its directory.
        name: Its `BackupName`.
        is_own: Whether the job has written or restored it, so that it may delete it.
        is_settled: Whether a worker has cleaned it up already.
    """

    location: str
    name: tuple[int, int]
    is_own: bool
    is_settled: bool = False


@contextlib.contextmanager
def shared_list() -> Iterator[dict[str, str]]:
    """Yields the environment variable by which the tasks of a host find an empty list."""
    with unnamed_files.create() as file:
        yield {_VARIABLE: unnamed_files.path_of(file)}


def exists() -> bool:
    """Returns whether a launcher cleans up after this process."""
    return os.access(os.environ.get(_VARIABLE, ""), os.W_OK)


def add(result: ListedResult) -> None:
    """Adds a backup to the list, if there is one."""
    line = json.dumps([result, dict(os.environ), os.getcwd()]) + "\n"
    # Without a buffer, the line is appended at once, also beside other workers.
    with contextlib.suppress(OSError), open(os.environ.get(_VARIABLE, ""), "ab", 0) as file:
        file.write(line.encode())


def read() -> Iterator[tuple[ListedResult, dict[str, str], str]]:
    """Yields each backup, with the environment and the working directory of its worker."""
    with open(os.environ[_VARIABLE], "rb") as file:
        for line in file:
            if not line.endswith(b"\n"):
                # A worker is still appending it.
                return
            result, environment, directory = json.loads(line)
            yield ListedResult(*result), environment, directory


def trainings() -> set[int]:
    """Returns the `BackupName.training` of each backup in the list, if there is a list."""
    return {result.name[1] for result, _, _ in read()} if exists() else set()
