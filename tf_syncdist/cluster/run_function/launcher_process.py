"""Runs the launcher as a child process, and copies its output to `sys.stdout` and `sys.stderr`.

A notebook shows only what is written to those objects, not to the file descriptors. A separate
process also keeps the launcher's signal handlers and flags out of the caller.
"""

import codecs
import contextlib
import os
import selectors
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.cluster.child_process import ChildProcess, guard

_POLL_SECONDS = 0.05
_READ_BYTES = 1 << 20
_KEPT_CHARACTERS = 1 << 14

# Added to the launcher's two grace periods; covers closing the connections to other hosts.
_STOP_MARGIN_SECONDS = 15.0


class LauncherExit(NamedTuple):
    """The launcher's exit status and the end of its error output."""

    status: int
    stderr: str


class _OutputCopier:
    def __init__(self, resources: contextlib.ExitStack) -> None:
        self.stderr = ""
        self.writers: list[int] = []
        self._selector = resources.enter_context(selectors.DefaultSelector())
        for name in ("stdout", "stderr"):
            reader, writer = os.pipe()
            resources.callback(os.close, reader)
            resources.callback(os.close, writer)
            decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
            self._selector.register(reader, selectors.EVENT_READ, (name, decoder))
            self.writers.append(writer)

    def copy(self, seconds: float) -> None:
        """Waits up to `seconds` for output, and copies all that the pipes hold."""
        for key, _ in self._selector.select(seconds):
            name, decoder = key.data
            text = decoder.decode(os.read(key.fd, _READ_BYTES))
            if name == "stderr":
                self.stderr = (self.stderr + text)[-_KEPT_CHARACTERS:]
            print(text, end="", file=getattr(sys, name), flush=True)


@contextlib.contextmanager
def _deferring_termination() -> Iterator[list[int]]:
    """Yields the termination signals received so far; the first one ends the process afterwards.

    Their default action would end this process at once, and its watchdog would kill the workers
    before they have saved a checkpoint.
    """
    received: list[int] = []
    is_main = threading.current_thread() is threading.main_thread()
    candidates = (signal.SIGTERM, signal.SIGHUP) if is_main else ()
    deferred = [signum for signum in candidates if signal.getsignal(signum) is signal.SIG_DFL]
    for signum in deferred:
        signal.signal(signum, lambda number, _: received.append(number))
    try:
        yield received
    finally:
        for signum in deferred:
            signal.signal(signum, signal.SIG_DFL)
        if received:
            signal.raise_signal(received[0])


def run_launcher(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    grace_seconds: float,
    should_stop: Callable[[], bool],
    interrupt_seconds: float = 0.0,
) -> LauncherExit:
    """Runs the launcher until it exits, or stops its job when `should_stop` returns true.

    The job ends with this process, and before an exception leaves this function. On SIGTERM or
    SIGHUP, the workers first get the grace period to save a checkpoint. After Ctrl-C, they get
    `interrupt_seconds` in addition.
    """
    command = [sys.executable, "-m", "tf_syncdist.launch", *arguments]
    with _deferring_termination() as signals, contextlib.ExitStack() as resources:
        output = _OutputCopier(resources)
        stdout, stderr = output.writers
        watchdog = resources.enter_context(guard())
        launcher = ChildProcess(command, environment, stdout, stderr, watchdog)
        resources.callback(launcher.close)

        def stop(signum: int) -> None:
            launcher.send_signal(signum)
            deadline = time.monotonic() + 2 * grace_seconds + _STOP_MARGIN_SECONDS
            if signum == signal.SIGINT:
                deadline += interrupt_seconds
            while launcher.poll() is None and time.monotonic() < deadline:
                # In a shutdown, the terminal may close before the workers have saved.
                with contextlib.suppress(OSError):
                    output.copy(_POLL_SECONDS)
            output.copy(0)

        try:
            while launcher.poll() is None and not signals and not should_stop():
                output.copy(_POLL_SECONDS)
        except KeyboardInterrupt:
            # A second interrupt skips the wait, and the launcher is killed with all its tasks.
            stop(signal.SIGINT)
            raise KeyboardInterrupt from None
        except OSError, SystemExit:
            # The output has closed, or the caller's own signal handler is exiting.
            stop(signal.SIGTERM)
            raise
        stop(signal.SIGTERM)
        status = launcher.poll()
        return LauncherExit(-signal.SIGKILL if status is None else status, output.stderr)
