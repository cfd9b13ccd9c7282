"""Data loader processes that outlive SIGTERM, so that their worker can save a checkpoint.

Slurm and systemd signal every process of a job. A pool never completes the task of a dead process,
so the worker would wait for its batch forever. A loader therefore handles the signal by doing
nothing. Unlike a blocked or ignored signal, a handler is not inherited by programs that the loader
starts. A loader ends when its worker terminates it, or when its queues close.
"""

import multiprocessing.context
import multiprocessing.popen_forkserver
import multiprocessing.process
import os
import signal
from types import FrameType
from typing import Any

_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
# A loader that is suspended, or in a long C call, cannot run its handler and is killed.
_EXIT_SECONDS = 0.5
# What `multiprocessing` reports for every child of a fork server that has exited.
_STATUS_WITHOUT_SERVER = 255


class ShieldedProcess(multiprocessing.process.BaseProcess):
    """A process that obeys SIGTERM only if `terminate` has sent it."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Shared with the child, because a signal handler cannot identify the sending process.
        self._is_terminated = multiprocessing.RawArray("b", 1)

    def run(self) -> None:
        os.register_at_fork(after_in_child=self._remove_shield)
        self.install_shield()
        super().run()

    def install_shield(self) -> None:
        """Installs the handlers. The child calls it again if a library has replaced them."""
        for number in _SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)

    def _remove_shield(self) -> None:
        for number in _SIGNALS:
            if signal.getsignal(number) == self._on_signal:
                signal.signal(number, signal.SIG_DFL)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._is_terminated[0]:
            # Torch would report any other status as a crash.
            os._exit(0)

    def terminate(self) -> None:
        self._is_terminated[0] = 1
        super().terminate()
        self.join(_EXIT_SECONDS)
        self.kill()


class LoaderProcess(ShieldedProcess, multiprocessing.context.ForkProcess):
    pass


class _SpawnedProcess(ShieldedProcess, multiprocessing.context.SpawnProcess):
    pass


class _ServedChild(multiprocessing.popen_forkserver.Popen):
    """The handle of a loader that may outlive the fork server, which the signal ends."""

    def poll(self, flag: int = os.WNOHANG) -> int | None:
        # A pool would replace such a loader, and never terminate it.
        if super().poll(flag) == _STATUS_WITHOUT_SERVER and os.path.exists(f"/proc/{self.pid}"):
            self.returncode = None
        return self.returncode


class _ServedProcess(ShieldedProcess, multiprocessing.context.ForkServerProcess):
    _Popen = _ServedChild  # type: ignore[assignment]


_PROCESSES = {"fork": LoaderProcess, "spawn": _SpawnedProcess, "forkserver": _ServedProcess}


def shielded(context: Any) -> Any:
    """Returns a `multiprocessing` context like `context`, whose processes are shielded."""
    method = context.get_start_method()
    own = type(multiprocessing.get_context(method))()
    own.Process = _PROCESSES[method]  # type: ignore[attr-defined]
    return own
