"""Keeps a worker's `multiprocessing` children alive while it saves a checkpoint after SIGTERM.

Slurm and systemd signal every process of a job. A pool never completes the task of a dead process,
so the worker would wait for its batch forever. The children cannot simply ignore SIGTERM, because
`Pool.terminate` sends it too. Only `sigtimedwait` tells the sender, and it needs a blocked signal.
"""

import functools
import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from typing import Any

_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
_POLL_SECONDS = 0.5
# How long a signal is postponed if the parent does not exit; longer than usual grace periods.
_MAX_DELAY_SECONDS = 300.0


def install() -> None:
    """Postpones outside signals until the parent has exited. Call it first in a new child."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    if not callable(signal.getsignal(signal.SIGURG)):
        signal.signal(signal.SIGURG, lambda *_: None)
    subprocess.Popen.__init__ = _unblocked(subprocess.Popen.__init__)  # type: ignore[method-assign]
    threading.Thread(
        target=_filter, args=(os.getppid(),), name="tf_syncdist_shield", daemon=True
    ).start()


def _filter(parent: int) -> None:
    postponed, deadline = 0, math.inf
    while True:
        info = signal.sigtimedwait(_SIGNALS, _POLL_SECONDS)
        if info is not None and info.si_pid in (parent, os.getpid()):
            _deliver(info.si_signo)
        elif info is not None and signal.getsignal(info.si_signo) is not signal.SIG_IGN:
            postponed = info.si_signo
            deadline = min(deadline, time.monotonic() + _MAX_DELAY_SECONDS)
        if postponed and (os.getppid() != parent or time.monotonic() > deadline):
            _deliver(postponed)
            postponed, deadline = 0, math.inf


def _deliver(number: int) -> None:
    _unblocked(signal.raise_signal)(number)
    # If the child has a handler, its main thread must leave any system call to run it.
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)


def _unblocked(function: Callable[..., Any]) -> Callable[..., Any]:
    """Unblocks the signals during a call. A program such as ffmpeg would inherit the mask."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        try:
            return function(*args, **kwargs)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    return call
