"""Anonymous temporary files, which the kernel deletes even if their owner crashes."""

import os
import tempfile
from typing import IO


def create() -> IO[bytes]:
    """Returns an empty file for reading and writing, in memory where Python supports that."""
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("tf_syncdist"), "r+b")
    return tempfile.TemporaryFile()


def path_of(file: IO[bytes]) -> str:
    """Returns a path by which other processes of this user can open `file` while it is open."""
    return f"/proc/{os.getpid()}/fd/{file.fileno()}"
