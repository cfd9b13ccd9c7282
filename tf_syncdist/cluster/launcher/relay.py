"""Reads what the tasks write and passes it on line by line."""

import contextlib
import os
import select
import selectors
import sys
import time
from collections.abc import Sequence

from tf_syncdist.cluster.launcher.log_file import LogFile
from tf_syncdist.cluster.launcher.output import LineBuffer
from tf_syncdist.cluster.launcher.output_queue import STDERR, STDOUT, OutputQueue
from tf_syncdist.cluster.launcher.tracebacks import (
    ErrorIdentity,
    TracebackFilter,
    failure_summary,
    identity_of,
    last_words,
)
from tf_syncdist.cluster.terminal import SharedTerminal

_OWNER_SECONDS = 1.0
_RETRY_SECONDS = 1.0

_ERASE = b"\r\x1b[K"
# Disables line wrapping, because a wrapped line could not be erased.
_LIVE = b"\x1b[?7l%s%s\x1b[0m\x1b[?7h"


class Console:
    """Writes whole lines with a label, and keeps one live line at the bottom of a terminal.

    The live line is a task's unfinished line, usually a progress bar. The first task keeps it until
    the line ends or has not changed for a second; other tasks' lines scroll above it. Without a
    terminal, only complete lines are written.

    A background thread writes, so that an unread pipe does not block the launcher. It bypasses
    Python's buffers, so that a blocked write holds none of their locks at interpreter shutdown.
    """

    def __init__(self) -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        dumb = os.environ.get("TERM", "dumb") == "dumb"
        self._terminals = {fd for fd in (STDOUT, STDERR) if not dumb and os.isatty(fd)}
        self._live = self._prompt = b""
        self._owner = ("", 0)
        self._owned_until = 0.0
        self.queue = OutputQueue(_write_blocking, lambda notice: b"[launcher] %s\n" % notice)

    @property
    def is_terminal(self) -> bool:
        """Whether standard output can show a progress bar."""
        return STDOUT in self._terminals

    @property
    def error(self) -> BrokenPipeError | None:
        """The error that showed that the reader of the output has exited, if it has."""
        return self.queue.broken_pipe

    def write(self, task: str, fd: int, lines: Sequence[bytes], partial: bytes = b"") -> None:
        """Prints a task's complete lines, and shows its `partial` line on a terminal."""
        label = b"[%s] " % task.encode()
        text = b"".join(label + line + b"\n" for line in lines)
        if self._prompt and os.isatty(fd):
            # Erasing the line would hide what the user has typed.
            text = text and b"\n" + text + self._prompt
        elif fd in self._terminals:
            now = time.monotonic()
            if self._owner == (task, fd) or (partial and now >= self._owned_until):
                self._owner = (task, fd)
                self._owned_until = now + _OWNER_SECONDS if partial else now
                self._live = _LIVE % (label, partial) if partial else b""
            elif not text:
                return
            text = _ERASE + text + self._live
        if text:
            self.queue.put(fd, text)

    def begin_prompt(self, task: str, prompt: bytes) -> None:
        """Shows a prompt in place of the live line, and keeps it last until `end_prompt`."""
        self._live, self._prompt = b"", b"[%s] %s" % (task.encode(), prompt)
        self.queue.put(STDOUT, (_ERASE if self.is_terminal else b"") + self._prompt)

    def end_prompt(self) -> None:
        self._prompt = b""


def _write_blocking(fd: int, text: bytes) -> int:
    try:
        return os.write(fd, text)
    except BlockingIOError:
        # The parent process has made the output non-blocking.
        select.select([], [fd], [], _RETRY_SECONDS)
        return 0


# More than a pipe can hold.
_READ_BYTES = 1 << 20

# How much of a task's stderr is kept, to search for its error message.
_LAST_BYTES = 1 << 16


class Relay:
    """Passes the output of tasks on to the launcher's own, each line with the task's name."""

    def __init__(
        self,
        filter_tf_startup: bool,
        terminal: SharedTerminal | None = None,
        log: LogFile | None = None,
    ) -> None:
        self.log = log
        self.terminal = terminal
        self._filters = filter_tf_startup
        self.console = Console()
        self._selector = selectors.DefaultSelector()
        # The tail of each task's stderr.
        self._errors: dict[str, bytes] = {}
        self._tracebacks = TracebackFilter()

    def open(self, task: str) -> list[int]:
        """Returns the pipes for a task's output and errors, which the caller closes."""
        self._errors[task] = b""
        writers = []
        for fd in (STDOUT, STDERR):
            reader, writer = os.pipe()
            os.set_blocking(reader, False)
            self._selector.register(reader, selectors.EVENT_READ, (task, fd, LineBuffer()))
            writers.append(writer)
        return writers

    def expect_interrupts(self) -> None:
        """Shortens the tracebacks that the tasks are about to print because of Ctrl-C."""
        self._tracebacks.expects_interrupts = True

    def pass_on(self, seconds: float) -> None:
        """Forwards the tasks' output to the console for `seconds`."""
        # Polled first, so that the loop reads the whole prompt.
        awaits_input = self.terminal is not None and self.terminal.poll()
        if not awaits_input:
            self.console.end_prompt()
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            if self.console.queue.is_congested or (self.log and self.log.queue.is_congested):
                time.sleep(left)
                return
            for key, _ in self._selector.select(left):
                self._read(key)
        for task in self._tracebacks.due(end):
            self._write(task, STDERR, self._tracebacks.release(task))
        if self.log is not None:
            for task, text in self.log.unfinished.take_due(end):
                self.log.write(task, [text])
        if awaits_input:
            self._show_prompt()

    def has_input(self, task: str) -> bool:
        """Returns whether a task can read the launcher's terminal."""
        return self.terminal is not None and task == self.terminal.reader

    def _show_prompt(self) -> None:
        for key in self._selector.get_map().values():
            task, fd, buffer = key.data
            if fd == STDOUT and self.has_input(task) and buffer.partial:
                self.console.begin_prompt(task, buffer.take_partial())

    def end(self, task: str | None = None) -> None:
        """Forwards the output left in the pipes of one task or all, without waiting for EOF.

        A daemon process may hold the pipes open.
        """
        if self.terminal is not None and task == self.terminal.reader:
            self.terminal.reader_pid = None
        for key in list(self._selector.get_map().values()):
            if task in (None, key.data[0]):
                self._read(key, is_last=True)

    def error_of(self, task: str) -> str:
        """Returns the message of the error that has ended a task."""
        return b"\n".join(last_words(self._errors.get(task, b""))).decode(errors="replace")

    def error_identity(self, task: str) -> ErrorIdentity:
        return identity_of(self._errors.get(task, b""))

    def say(self, message: str, quoted: str = "") -> None:
        """Prints a launcher message, with the last error output of the task `quoted`."""
        words = failure_summary(self._errors.get(quoted, b""))
        line = message + ". Its last output:" * bool(words)
        self._write("launcher", STDERR, [line.encode(errors="replace")])
        self._write(quoted, STDERR, words)

    def close(self, seconds: float = 1.0) -> bool:
        """Closes the tasks' pipes; returns whether all output was written within `seconds`."""
        self.end()
        return self.console.queue.close(seconds)

    def _write(self, task: str, fd: int, lines: Sequence[bytes], partial: bytes = b"") -> None:
        self.console.write(task, fd, lines, partial)
        if self.log is not None:
            self.log.write(task, lines)

    def _read(self, key: selectors.SelectorKey, is_last: bool = False) -> None:
        task, fd, buffer = key.data
        data = b""
        with contextlib.suppress(BlockingIOError):
            data = os.read(key.fd, _READ_BYTES)
        lines = buffer.feed(data)
        is_last = is_last or not data
        if is_last:
            lines += buffer.feed(b"\n") if buffer.partial else []
            self._selector.unregister(key.fd)
            os.close(key.fd)
        if self.log is not None:
            self.log.unfinished.update(task, fd, buffer.partial, bool(lines), time.monotonic())
        if fd == STDERR:
            lines = buffer.without_chatter(lines) if self._filters else lines
            text = b"".join(line + b"\n" for line in lines)
            self._errors[task] = (self._errors[task] + text)[-_LAST_BYTES:]
            lines = self._tracebacks.feed(task, lines, time.monotonic())
            lines += self._tracebacks.release(task) if is_last else []
        elif self.has_input(task):
            self.console.end_prompt()
        self._write(task, fd, lines, buffer.partial)
