"""Ctrl-C and SIGTERM, also while the main thread is blocked inside a TensorFlow step.

Python runs a signal's handler on the main thread between two bytecodes. While that thread waits in
TensorFlow for a step, and the step for other workers, nothing happens. So a thread of ours learns
of the signal, ends the waits, and sends it to the main thread until its handler has raised what
ends the program: KeyboardInterrupt for Ctrl-C, SystemExit for SIGTERM. If that does not come about
in time, because the main thread computes without looking up, the thread ends the process.

SIGHUP counts as SIGTERM. In a shutdown, systemd sends both to the processes of a login session, and
the default action of SIGHUP would end a worker before it has saved its checkpoint.

There is one watch per process, whoever asks for it first, and it is undone in forked children.
"""

import atexit
import contextlib
import logging
import math
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

# An orderly end has this long. With what comes after it, a process ends within 5 s of its signal.
_GRACE_SECONDS = 3.0
_FLUSH_SECONDS = 0.5
# How long the announcement of SIGTERM may delay that end.
_ANNOUNCE_SECONDS = 1.0

# The main thread is sent a signal again, more and more seldom, until it has taken notice.
_FIRST_PAUSE_SECONDS = 0.005
_MAX_PAUSE_SECONDS = 0.1

# A library may take so long to come back to the program, until an exception is raised within it.
_POLITE_SECONDS = 1.0

_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_INSTALLED = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")
# A program may be installed. Keras' loops may last for hours, and so may this package's waits.
_LIKE_PROGRAMS = ("__main__", "keras", "tf_syncdist")


def exit_status(number: int) -> int:
    """Returns the exit status of a process that a signal has ended, as a shell puts it.

    Not 0, also where the end was orderly: who started the process is to know that its work is not
    done, and may start it again.
    """
    return 128 + number


class InterruptWatcher:
    """Calls back on another thread as soon as Ctrl-C or SIGTERM arrives.

    Signals for which the program has installed a handler of its own are left to it, unless
    that handler calls the previous one. Outside of the main thread, and where an event loop
    (a notebook's, say) listens for signals already, nothing is installed.

    Args:
        on_signal: It must not wait for the main thread, which is blocked or about to raise.
        defers: Called first if SIGTERM arrives. If it returns `True`, nothing else happens until
            `terminate` is called.
        announce: Called before SIGTERM interrupts the main thread, which then closes connections.
    """

    def __init__(
        self,
        on_signal: Callable[[signal.Signals], None],
        defers: Callable[[], bool] = lambda: False,
        announce: Callable[[], None] = lambda: None,
    ) -> None:
        self.defers, self.announce = defers, announce
        self.received: signal.Signals | None = None
        self.on_signal = on_signal
        self._watch = _Watch.acquire()
        if self._watch is not None:
            self._watch.watchers.append(self)

    @property
    def is_exiting(self) -> bool:
        """Whether SIGTERM has already been raised as `SystemExit`."""
        return _Watch.last is not None and _Watch.last.is_ending

    @property
    def misses_sigterm(self) -> bool:
        """Whether the program had a SIGTERM handler before this watch, which it cannot call."""
        return self._watch is not None and signal.SIGTERM not in self._watch._replaced

    def terminate(self) -> None:
        """Acts on a deferred SIGTERM. Must not be called on the main thread."""
        if self._watch is not None:
            self._watch._act(signal.SIGTERM)

    def close(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.watchers.remove(self)
            watch.release()


class _Watch:
    """What is installed in this process: signal handlers, a wake-up descriptor, and a thread."""

    _instance: _Watch | None = None
    last: _Watch | None = None

    @classmethod
    def acquire(cls) -> _Watch | None:
        if cls._instance is None and threading.current_thread() is threading.main_thread():
            before = signal.set_wakeup_fd(-1)
            if before == -1:
                cls._instance = cls.last = cls()
            else:
                signal.set_wakeup_fd(before)
        return cls._instance

    def __init__(self) -> None:
        self.watchers: list[InterruptWatcher] = []
        self.is_ending = False
        # Signals that are being acted on, and until when libraries may come back to the program;
        # and those that have become an exception.
        self._polite_until: dict[int, float] = {}
        self._raised: set[int] = set()
        self._replaced: dict[int, Any] = {}
        self._later = WhenItGoesOn()
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        usual = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            usual[signal.SIGHUP] = signal.SIG_DFL
        for number, handler in usual.items():
            if signal.getsignal(number) is handler:
                self._replaced[number] = signal.signal(number, self._raise)
        threading.Thread(target=self._run, name="tf_syncdist_signals", daemon=True).start()

    def release(self) -> None:
        # Only the main thread may change handlers. Without watchers, ours do what is usual.
        is_main = threading.current_thread() is threading.main_thread()
        if not self.watchers and not self.is_ending and is_main:
            self.uninstall()
            # Ends the thread's recv.
            self._writer.close()

    def uninstall(self) -> None:
        if _Watch._instance is not self:
            return
        _Watch._instance = None
        signal.set_wakeup_fd(-1)
        for number, handler in self._replaced.items():
            if signal.getsignal(number) == self._raise:
                signal.signal(number, handler)

    def _run(self) -> None:
        while data := self._reader.recv(16):
            received = set(data) - {signal.SIGHUP}
            if signal.SIGHUP in data and signal.getsignal(signal.SIGHUP) == self._raise:
                if signal.getsignal(signal.SIGTERM) != self._raise:
                    # The program has since taken over SIGTERM, so nothing else would end it.
                    exit_now(signal.SIGHUP)
                received.add(signal.SIGTERM)
            for number in received & set(self._replaced) - set(self._polite_until):
                if signal.getsignal(number) == self._raise and not self._is_deferred(number):
                    self._act(signal.Signals(number))
        self._reader.close()

    def _is_deferred(self, number: int) -> bool:
        return number == signal.SIGTERM and any(each.defers() for each in list(self.watchers))

    def _act(self, number: signal.Signals) -> None:
        for watcher in list(self.watchers):
            watcher.received = watcher.received or number
        if number == signal.SIGTERM:
            # An announcement may need a lock that only the interrupt makes the main thread release.
            announcer = threading.Thread(target=self._announce, name="tf_syncdist_end", daemon=True)
            announcer.start()
            announcer.join(_ANNOUNCE_SECONDS)
        self._polite_until[number] = math.inf
        threading.Thread(
            target=self._end, args=(number,), name="tf_syncdist_end", daemon=True
        ).start()
        for watcher in list(self.watchers):
            watcher.on_signal(number)

    def _announce(self) -> None:
        for watcher in list(self.watchers):
            watcher.announce()

    def _end(self, number: signal.Signals) -> None:
        """Sees to it that the signal becomes an exception, or else the end of the process."""
        give_up_at, pause = time.monotonic() + _GRACE_SECONDS, _FIRST_PAUSE_SECONDS
        while number not in self._raised and time.monotonic() < give_up_at:
            # One that comes just before a system call is not noticed.
            signal.pthread_kill(threading.main_thread().ident or 0, number)
            time.sleep(pause)
            pause = min(2 * pause, _MAX_PAUSE_SECONDS)
        if number == signal.SIGINT and number in self._raised:
            # The program may take its time to act on it. What was sent in vain is on its way.
            time.sleep(_MAX_PAUSE_SECONDS)
            del self._polite_until[number]
            self._raised.discard(number)
            return
        time.sleep(max(0.0, give_up_at - time.monotonic()))
        exit_now(number)

    def _raise(self, number: int, frame: FrameType | None) -> None:
        """Is the handler, on the main thread, which raises once for each signal.

        Many functions cannot do with an exception. Libraries call Python from C or C++: what is
        raised in there may be lost, printed and forgotten, turned into another error, or crash the
        process. TensorFlow's do so, and everything that is called where an object is destroyed.
        """
        if number not in self._polite_until and not self._is_handler_of(number):
            self._continue_chain(number)
            return
        if number not in self._polite_until or number in self._raised or _is_destructor(frame):
            return
        now, place = time.monotonic(), innermost_of_program(frame)
        # Before the main thread takes notice, it may have been in a step for long.
        until = self._polite_until[number] = min(self._polite_until[number], now + _POLITE_SECONDS)
        if place is not None and place is not frame and now < until:
            self._later.call(place, lambda: self._raise(number, place))
            return
        self._later.cancel()
        self._raised.add(number)
        # Else TensorFlow's error for the step that was cut short would stand above it.
        if number == signal.SIGINT:
            raise KeyboardInterrupt from None
        self.is_ending = True
        raise SystemExit(exit_status(number)) from None

    def _is_handler_of(self, number: int) -> bool:
        return _Watch._instance is self and signal.getsignal(number) == self._raise

    def _continue_chain(self, number: int) -> None:
        """Acts on a signal that the program's handler has passed on to its predecessor."""
        if number == signal.SIGINT:
            raise KeyboardInterrupt
        # The process is ending, and repeated signals must not run the program's handler again.
        is_watched = _Watch._instance is self
        signal.signal(number, self._raise if is_watched else signal.SIG_DFL)
        os.kill(os.getpid(), number)


def _is_destructor(frame: FrameType | None) -> bool:
    """Returns whether this package's `__del__` is running, which would swallow an exception."""
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if frame.f_code.co_name == "__del__" and module.startswith("tf_syncdist."):
            return True
        frame = frame.f_back
    return False


def innermost_of_program(frame: FrameType | None) -> FrameType | None:
    """Returns the innermost frame that is not a library's, or the given one if all are."""
    found = frame
    while found is not None and _is_library(found):
        found = found.f_back
    return found or frame


def _is_library(frame: FrameType) -> bool:
    if frame.f_globals.get("__name__", "").partition(".")[0] in _LIKE_PROGRAMS:
        return False
    path = frame.f_code.co_filename
    installed = any(part in path for part in _INSTALLED)
    return installed or path.startswith((_STANDARD_LIBRARY, "<frozen "))


class WhenItGoesOn:
    """Calls a function as soon as a frame goes on, by the means of a debugger.

    Only one call is outstanding at a time, on the thread that uses this.
    """

    def __init__(self) -> None:
        self._undo: Callable[[], None] | None = None

    def call(self, frame: FrameType, act: Callable[[], None]) -> None:
        """Calls `act`, which may raise, in the place of the frame's next line, or of its end."""
        self.cancel()
        before, own = sys.gettrace(), frame.f_trace

        def undo() -> None:
            sys.settrace(before)
            frame.f_trace = own

        def trace(at: FrameType, event: str, argument: object) -> None:
            # Of functions that are called meanwhile nothing more is to be known.
            if at is frame:
                self.cancel()
                act()

        self._undo = undo
        frame.f_trace = trace
        sys.settrace(trace)

    def cancel(self) -> None:
        undo, self._undo = self._undo, None
        if undo is not None:
            undo()


def exit_now(number: int) -> None:
    """Ends this process at once, as far as output goes in order."""
    # Whoever holds a lock of the output may be blocked for ever.
    flush = threading.Thread(target=_flush, daemon=True)
    flush.start()
    flush.join(_FLUSH_SECONDS)
    os._exit(exit_status(number))


def _flush() -> None:
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def _finish() -> None:
    """Leaves out what comes after the program's own end, if a signal has ended it.

    Python takes TensorFlow apart then, which waits for operations that still run, and no thread
    of Python's could end that any more.
    """
    watch = _Watch.last
    if watch is None:
        return
    if watch.is_ending:
        exit_now(signal.SIGTERM)
    if getattr(sys, "last_type", None) is KeyboardInterrupt:
        # As Python does it, so that a shell stops its script.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        _flush()
        signal.raise_signal(signal.SIGINT)


_forking = threading.local()


def _before_fork() -> None:
    """Blocks signals until a new child has its own handlers.

    The child shares the wake-up descriptor at first. If a pool terminates it at once, the parent
    would take that SIGTERM for its own preemption.
    """
    watched = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, watched)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork() -> None:
    """Undoes in a forked child what would tell the parent of the child's signals."""
    if _Watch._instance is not None:
        _Watch._instance.uninstall()
    _Watch.last = None
    _unblock_signals()


# It comes after everything that is registered later.
atexit.register(_finish)
os.register_at_fork(
    before=_before_fork, after_in_parent=_unblock_signals, after_in_child=_after_fork
)
