"""Moves a running process to an emulated host, for workers that come from a fork server."""

import contextlib
import ctypes
import os

_CLONE_FS = 0x200
_LIBC = ctypes.CDLL(None, use_errno=True)


def enter_network(namespace_file: str) -> None:
    """Moves the calling thread, and the threads it starts later, to a `Hosts.file_of` namespace."""
    with open(namespace_file) as file:
        _check(_LIBC.setns(file.fileno(), 0), namespace_file)


def fork_into(init_pid: int) -> None:
    """Continues the program in a child process on the host that has this `Hosts.init_pid`.

    Only a new process can join a PID namespace. The calling process exits with the child's status.
    """
    directory = os.getcwd()
    # A thread that shares its working directory may not enter a mount namespace.
    _check(_LIBC.unshare(_CLONE_FS), directory)
    with contextlib.ExitStack() as stack:
        paths = [f"/proc/{init_pid}/ns/{kind}" for kind in ("net", "pid", "mnt")]
        for file in [stack.enter_context(open(path)) for path in paths]:
            _check(_LIBC.setns(file.fileno(), 0), file.name)
    os.chdir(directory)
    if child := os.fork():
        _, status = os.waitpid(child, 0)
        os._exit(os.waitstatus_to_exitcode(status))


def _check(result: int, path: str) -> None:
    if result:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), path)
