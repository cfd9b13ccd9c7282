"""The two small processes which see to it that no other one outlives its parent.

`child_process.py` runs this file as a script, and it must not import tf_syncdist: it starts before
every task, so it has to be quick. Its roles:

`watch` is the watchdog. It reads `+PID` and `-PID` lines and kills the process groups that are left
when its input ends, which it does when the parent is gone, however it went.

`run FD COMMAND...` becomes the command, after it has told the watchdog its own id. As it does so
itself, there is no moment at which the parent could die and leave it behind unknown.
"""

import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def watch() -> None:
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    groups: set[int] = set()
    for line in sys.stdin:
        group = int(line[1:])
        if line[0] == "+":
            groups.add(group)
        else:
            groups.discard(group)
    for group in groups:
        try:
            os.killpg(group, signal.SIGKILL)
        except (ProcessLookupError, PermissionError):
            pass


def run(fd: int, command: list[str]) -> None:
    import ctypes

    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.write(fd, b"+%d\n" % os.getpid())
    # In case the watchdog was killed as well.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    os.close(fd)
    os.execv(command[0], command)


if __name__ == "__main__":
    if sys.argv[1] == "watch":
        watch()
    else:
        run(int(sys.argv[2]), sys.argv[3:])
