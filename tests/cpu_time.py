"""`python cpu_time.py COMMAND...` runs a command, and prints the CPU time of all its processes.

The shell's `time` would miss each process that outlives its parent, as many do in tests of faults.
"""

import contextlib
import ctypes
import os
import signal
import sys
import time

_PR_SET_CHILD_SUBREAPER = 36
# The fork server of `multiprocessing`, for example, exits shortly after its program.
_ORPHAN_SECONDS = 5.0


def _reap_orphans() -> None:
    deadline = time.monotonic() + _ORPHAN_SECONDS
    with contextlib.suppress(ChildProcessError):
        while time.monotonic() < deadline:
            os.waitpid(-1, os.WNOHANG)
            time.sleep(0.01)


def main(command: list[str]) -> int:
    """Returns the command's exit status."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    child = os.posix_spawnp(command[0], command, os.environ, setsigdef=[signal.SIGPIPE])
    while True:
        pid, status = os.wait()
        if pid == child:
            break
    _reap_orphans()
    times = os.times()
    print(f"CPU time: {times.children_user + times.children_system:.0f} s")
    return os.waitstatus_to_exitcode(status)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
