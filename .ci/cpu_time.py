"""`python cpu_time.py COMMAND...` runs a command, and prints the CPU time of all its processes.

The shell's `time` would miss each process that outlives its parent, as many do in tests of faults.
"""

import ctypes
import os
import sys

_PR_SET_CHILD_SUBREAPER = 36


def main(command: list[str]) -> int:
    """Returns the command's exit status."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    child = os.posix_spawnp(command[0], command, os.environ)
    while True:
        pid, status = os.wait()
        if pid == child:
            break
    times = os.times()
    print(f"CPU time: {times.children_user + times.children_system:.0f} s")
    return os.waitstatus_to_exitcode(status)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
