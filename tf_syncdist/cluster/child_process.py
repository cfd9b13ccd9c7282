"""Starts commands that end with this process, even if it is killed with SIGKILL."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence

from tf_syncdist.cluster import watchdog

# Isolated and without site: it must neither import from the job's directory nor take long.
_SCRIPT = (sys.executable, "-I", "-S", os.path.abspath(watchdog.__file__))

_POLL_SECONDS = 0.01
_MOST_SECONDS = 5.0


def end(process: subprocess.Popen[bytes]) -> None:
    """Ends a process by the end of its input, or else by force."""
    assert process.stdin is not None
    for ask in (process.stdin.close, process.kill):
        ask()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_MOST_SECONDS)
    if process.stdout is not None:
        process.stdout.close()


@contextlib.contextmanager
def guard() -> Iterator[subprocess.Popen[bytes]]:
    """Starts a watchdog, which ends with its standard input, and so with this process."""
    process = subprocess.Popen(
        [*_SCRIPT, "watch"],
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        end(process)


def let_others_finish(pid: int) -> None:
    """Lets a process take no core from another one where it is woken.

    A result wakes one worker after the other. The first would take the core from the service before
    that has told the next, which costs about a tenth of a small model's steps.
    """
    # Not everywhere there is such a thing, and a sandbox may not allow it.
    with contextlib.suppress(AttributeError, OSError):
        os.sched_setscheduler(pid, os.SCHED_BATCH, os.sched_param(0))


class ChildProcess:
    """A process that does not outlive this one. It leads a session and process group of its own.

    The `guard` kills the command, and all that it has started, if this process is gone. The thread
    that starts a command has to live as long as that does: Linux takes the end of the thread for
    the end of this process.
    """

    def __init__(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        stdout: int,
        stderr: int,
        guard: subprocess.Popen[bytes],
    ) -> None:
        assert guard.stdin is not None
        self._guard = guard.stdin
        self._process = subprocess.Popen(
            [*_SCRIPT, "run", str(self._guard.fileno()), *command],
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            pass_fds=(self._guard.fileno(),),
            start_new_session=True,
        )
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Returns its exit code, or minus the signal that killed it; `None` while it runs.

        What it leaves of its process group is killed, as in a container.
        """
        if self._process.returncode is None:
            if os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                return None
            # All this while its id still belongs to it, that is before it is waited for.
            self.send_signal(signal.SIGKILL)
            with contextlib.suppress(BrokenPipeError):
                self._guard.write(b"-%d\n" % self.pid)
        return self._process.poll()

    def send_signal(self, signum: int) -> None:
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signum)

    def close(self) -> None:
        """Ends it at once."""
        self.send_signal(signal.SIGKILL)
        give_up_at = time.monotonic() + _MOST_SECONDS
        while self.poll() is None and time.monotonic() < give_up_at:
            time.sleep(_POLL_SECONDS)
