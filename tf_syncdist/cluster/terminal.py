"""Lets worker 0 of a local job read the launcher's terminal, for `breakpoint()` and `input()`.

The worker inherits the launcher's standard input, so a script that reads nothing leaves typed text
to the shell. While the worker is blocked in a read, the launcher writes the time to a file, from
which the other workers learn that they must not time out.
"""

import contextlib
import math
import os
import platform
import struct
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from tf_syncdist.cluster import unnamed_files

STDIN = 0
_STDOUT = 1

_VARIABLE = "TF_SYNCDIST_PROMPT_TIME"
_TIME = struct.Struct("d")
# The pause between two searches for a prompt. A worker may have hundreds of threads.
_SCAN_SECONDS = 0.2
# The number of the system call `read`.
_READ_CALLS = {"x86_64": "0", "aarch64": "63", "ppc64le": "3", "s390x": "3"}


class SharedTerminal:
    """The launcher's side of the terminal.

    Attributes:
        reader: The name of the task that gets standard input.
        reader_pid: Its process ID, while it runs.
    """

    reader = "worker 0"

    def __init__(self, file: IO[bytes]) -> None:
        self.reader_pid: int | None = None
        self._file = file
        self._next_scan_at = -math.inf

    def variables(self, task: str) -> dict[str, str]:
        """Returns the environment variables that a task needs."""
        variables = {_VARIABLE: unnamed_files.path_of(self._file)}
        hook = os.environ.get("PYTHONBREAKPOINT", "pdb.set_trace")
        if task != self.reader and hook != "0":
            hook = f"{__name__}.{skip_breakpoint.__name__}"
        return variables | {"PYTHONBREAKPOINT": hook}

    def poll(self) -> bool:
        """Returns whether the reader is waiting for input, and publishes the time if so."""
        if self.reader_pid is None:
            return False
        now = time.monotonic()
        if now < self._next_scan_at:
            return False
        if not _reads_stdin(self.reader_pid):
            self._next_scan_at = now + _SCAN_SECONDS
            return False
        os.pwrite(self._file.fileno(), _TIME.pack(now), 0)
        return True


def _reads_stdin(pid: int) -> bool:
    """Returns whether any thread is blocked in a read; tf.data runs input code on its own."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return False
    for thread in threads:
        # The thread may have ended, and some sandboxes hide this file.
        with contextlib.suppress(OSError):
            call = Path(f"/proc/{pid}/task/{thread}/syscall").read_text().split()
            if call[:2] == [_READ_CALLS.get(platform.machine()), hex(STDIN)]:
                return True
    return False


@contextlib.contextmanager
def shared() -> Iterator[SharedTerminal | None]:
    """Yields this process's terminal; `None` if the user could not see or answer a prompt."""
    if not (os.isatty(STDIN) and os.isatty(_STDOUT)) or _is_in_background():
        yield None
        return
    with unnamed_files.create() as file:
        yield SharedTerminal(file)


def _is_in_background() -> bool:
    try:
        return os.tcgetpgrp(STDIN) != os.getpgrp()
    except OSError:
        return False  # Only the controlling terminal has job control.


def seconds_since_prompt() -> float:
    """Returns how long ago worker 0 last waited for the user; infinity if it never has."""
    try:
        (prompted_at,) = _TIME.unpack(Path(os.environ[_VARIABLE]).read_bytes())
    except KeyError, OSError, struct.error:
        return math.inf
    return time.monotonic() - float(prompted_at)


_skipped_locations: set[str] = set()


def skip_breakpoint(*args: object, **kwargs: object) -> None:
    """Handles `breakpoint()` on the other workers, which then wait for worker 0 in a later call."""
    frame = sys._getframe(1)
    location = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
    if location not in _skipped_locations:
        _skipped_locations.add(location)
        print(
            f"tf_syncdist: skipping the breakpoint at {location}, because only worker 0 has "
            'standard input. See "Debugging" in docs/troubleshooting.md',
            file=sys.stderr,
        )
