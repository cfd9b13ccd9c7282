"""Lets only the first worker publish a SavedModel or a TensorFlow checkpoint.

Their files refer to each other by offsets and checksums, which differ between workers. A second
worker that replaced them would break the first one's load. The log is a file next to the model,
so it covers exactly the workers that share a directory, also after they have left the job.
"""

import collections
import contextlib
import fcntl
import os
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, NamedTuple

from tf_syncdist.hashing import stable_hash

_FILE_NAME = ".tf_syncdist_saves"
# How many saves are remembered for workers that are behind.
_MAX_ENTRIES = 100
_LOCK_SECONDS, _POLL_SECONDS = 300.0, 0.02


class Save(NamedTuple):
    """One worker's call of a saving function. The same call has the same `key` on all workers."""

    key: str
    worker: str


class SaveCounter:
    """Identifies the saves of one worker.

    Args:
        worker: The worker's index.
        position: Returns the job's ID and the progress of training.
    """

    def __init__(self, worker: int, position: Callable[[], tuple[int, ...]]) -> None:
        self._worker = worker
        self._position = position
        self._counts: collections.Counter[int] = collections.Counter()

    def next_save(self, path: object) -> Save:
        # Counting by call stack keeps a save on the chief alone from shifting later numbers.
        stack = [(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(None)]
        call = stable_hash([repr((self._position(), stack, str(path)))])
        self._counts[call] += 1
        return Save(f"{call:x}-{self._counts[call]}", str(self._worker))


@contextlib.contextmanager
def locked(directory: Path, save: Save) -> Iterator[bool]:
    """Locks a directory's log, and yields whether another worker has published `save` there."""
    os.makedirs(directory, exist_ok=True)
    with contextlib.ExitStack() as stack:
        try:
            log = stack.enter_context(open(directory / _FILE_NAME, "a+", encoding="utf-8"))
        except OSError:
            # Some mounts of object stores cannot append, which must not prevent the save.
            log = None
        if log is None:
            yield False
            return
        _lock(log)
        log.seek(0)
        lines = log.readlines()
        own = f"{save.key} {save.worker}\n"
        # A restarted worker finds its own entry, and may have a newer model.
        is_published = any(line.startswith(f"{save.key} ") and line != own for line in lines)
        yield is_published
        if not is_published:
            log.truncate(0)
            log.writelines([*lines, own][-_MAX_ENTRIES:])


def _lock(log: IO[str]) -> None:
    deadline = time.monotonic() + _LOCK_SECONDS
    while time.monotonic() < deadline:
        try:
            # Unlike `flock`, this lock is not inherited by a forked data loader.
            fcntl.lockf(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError, PermissionError:
            time.sleep(_POLL_SECONDS)
        except OSError:
            return  # The file system has no locks.
    raise TimeoutError(
        f"The model was not saved, because another process has locked {log.name} for "
        f"{_LOCK_SECONDS:g} s. End that process, or save only `if strategy.is_chief`."
    )
