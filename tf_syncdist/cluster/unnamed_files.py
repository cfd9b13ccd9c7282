"""Anonymous temporary files, which the kernel deletes even if their owner crashes."""

import os
import tempfile
from typing import IO

from tf_syncdist.cluster import memfd


def create() -> IO[bytes]:
    """Returns an empty file for reading and writing, in memory where the host supports that."""
    try:
        return open(memfd.create("tf_syncdist"), "r+b")
    except OSError:
        return tempfile.TemporaryFile()


def path_of(file: IO[bytes]) -> str:
    """Returns a path by which other processes of this user can open `file` while it is open."""
    return f"/proc/{os.getpid()}/fd/{file.fileno()}"
