"""Anonymous temporary files, which the kernel deletes even if their owner crashes.

Portable builds of Python, such as conda's, are compiled against old system headers. They lack
`os.memfd_create` and the seals in `fcntl`, although the host that they run on supports both.
"""

import ctypes
import errno
import fcntl
import os
import tempfile
from typing import IO

# The values of <linux/fcntl.h> and <linux/memfd.h>, which are the same on all architectures.
SEAL_SEAL = 0x01
SEAL_SHRINK = 0x02
SEAL_GROW = 0x04
SEAL_FUTURE_WRITE = 0x10  # Forbids new writable mappings; needs Linux 5.1.
_F_ADD_SEALS = 1033
_F_GET_SEALS = 1034
_MFD_CLOEXEC = 0x01
_MFD_ALLOW_SEALING = 0x02


def create() -> IO[bytes]:
    """Returns an empty file for reading and writing, in memory where the host supports that."""
    try:
        return open(create_memfd("tf_syncdist"), "r+b")
    except OSError:
        return tempfile.TemporaryFile()


def path_of(file: IO[bytes]) -> str:
    """Returns a path by which other processes of this user can open `file` while it is open."""
    return f"/proc/{os.getpid()}/fd/{file.fileno()}"


def create_memfd(name: str) -> int:
    """Returns the descriptor of an empty in-memory file that can be sealed. /proc shows its `name`.

    Raises:
        OSError: If the host does not support such files, or refuses to create one.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError(errno.ENOSYS, "memfd_create needs glibc 2.27 or later")
    fd: int = libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return fd


def add_seals(fd: int, seals: int) -> None:
    """Permanently forbids the operations that the bit mask `seals` names."""
    fcntl.fcntl(fd, _F_ADD_SEALS, seals)


def seals_of(fd: int) -> int:
    """Returns a file's seals as a bit mask. Raises `OSError` if it does not support seals."""
    return fcntl.fcntl(fd, _F_GET_SEALS)
