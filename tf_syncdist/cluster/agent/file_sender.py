"""The host's side of fetching results: finds the files that a job has written, and reads them."""

import contextlib
import os
import re
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tf_syncdist.cluster.agent.file_receiver import file_info
from tf_syncdist.cluster.agent.protocol import CHUNK_BYTES, FileInfo, ReadFile

RESULTS_FOLDER = "tf_syncdist_results"

_METADATA = (".git", ".hg", ".svn", "__pycache__", ".ipynb_checkpoints", RESULTS_FOLDER)
# The files of a log directory and of a running job's backups. A copied claim would look like a
# shared directory.
_OF_RUNNING_JOB = re.compile(r"backup-.*\.(claim|unfinished)|tf_syncdist\.(job|lock|log|log\.1)")
# A checkpoint, or one of its markers; see `checkpoints/backup_names.py`.
_BACKUP = re.compile(r"backup-[0-9]{8}(-[0-9a-f]{8})?\.npz.*")


def is_never_copied(name: str) -> bool:
    """Returns whether a file or folder is left out in both directions, without a mention."""
    return name in _METADATA or bool(_OF_RUNNING_JOB.fullmatch(name))


def is_environment(folder: Path) -> bool:
    """Returns whether a folder is a virtual environment or a conda environment."""
    return any(os.path.exists(folder / marker) for marker in ("pyvenv.cfg", "conda-meta"))


def file_system_time(folder: str) -> int:
    """Returns the current time of a folder's file system, whose server may have its own clock."""
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_ctime_ns
    return time.time_ns()


def changed_files(folder: str, since_ns: int) -> Iterator[FileInfo]:
    """Yields the files and links that were written or renamed since then, except for backups."""
    for directory, folders, names in os.walk(folder):
        base = Path(directory)
        folders[:] = [n for n in folders if not (is_never_copied(n) or is_environment(base / n))]
        for name in sorted([*names, *folders]):
            if is_never_copied(name) or _BACKUP.fullmatch(name):
                continue
            with contextlib.suppress(FileNotFoundError, PermissionError):
                is_changed = (base / name).lstat().st_ctime_ns >= since_ns
                if is_changed and (info := file_info(folder, os.path.relpath(base / name, folder))):
                    yield info


def read_chunk(request: ReadFile) -> bytes:
    with open(os.path.join(request.folder, request.path), "rb") as file:
        file.seek(request.offset)
        return file.read(CHUNK_BYTES)
