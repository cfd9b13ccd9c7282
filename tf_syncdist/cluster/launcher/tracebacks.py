"""Shortens the tracebacks in the tasks' error output, and finds the cause of a failure. No I/O."""

import collections
import re
from typing import NamedTuple

_START = b"Traceback (most recent call last):"
# A traceback without the message at its end.
_TRACEBACK = re.compile(rb"^Traceback \(most recent call last\):\n(?:[ \t].*\n|\n)*", re.MULTILINE)
# Python prints these for destructors and exit handlers, after the error that matters.
_IGNORED = re.compile(rb"^Exception ignored .*\n" + _TRACEBACK.pattern + rb".*\n", re.MULTILINE)
# A frame's location, and its source line if that follows.
_FRAME = re.compile(rb'^ +(File ".*", line \d+.*)\n(?: {4,}(?!File ")(\S.*)\n)?', re.MULTILINE)
_LIBRARY_FRAME = re.compile(
    rb'"<frozen |/lib(64)?/python3|-packages/|/tf_syncdist/|/__autograph_generated_'
)
# The context that TensorFlow and Keras add to a message, and log lines that follow it.
_NOT_THE_CAUSE = re.compile(
    r"\s*(Detected at node |<stack traces unavailable>|\[\[(\{\{|[A-Za-z_]).*\]\]"
    r"|(Call a|A)rguments received by |• \w+=|tf_syncdist: |[IWE]0000 )".encode()
)
_REPORTED = re.compile(r"(?:The job ends because|\(raised in `fit` on) (worker \d+)")

# An exception that is followed by more unindented lines than this has not ended the program.
_MAX_MESSAGE_LINES = 30
# With the script's frame and an ellipsis, a summary has at most ten lines.
_FIRST_LINES, _LAST_LINES = 4, 3

# Nothing marks the end of a traceback's message, so it counts as complete after a pause.
_PAUSE_SECONDS = 0.5
_MAX_HELD_SECONDS = 5.0
_MAX_HELD_LINES = 1000
_MAX_REMEMBERED = 16


class TracebackFilter:
    """Holds each traceback back until it is complete, and omits what another task has printed.

    Attributes:
        expects_interrupts: Whether to shorten a `KeyboardInterrupt` to the script's innermost
            frame. After Ctrl-C, every worker prints a long traceback that explains nothing.
    """

    def __init__(self) -> None:
        self.expects_interrupts = False
        self._held: dict[str, list[bytes]] = {}
        self._began_at: dict[str, float] = {}
        self._grew_at: dict[str, float] = {}
        self._printed = collections.deque[tuple[str, list[bytes]]](maxlen=_MAX_REMEMBERED)

    def feed(self, task: str, lines: list[bytes], now: float) -> list[bytes]:
        """Returns the lines to print now."""
        passed = []
        for line in lines:
            if line == _START and task not in self._held:
                self._held[task], self._began_at[task] = [], now
            if task not in self._held:
                passed.append(line)
            elif line == b"KeyboardInterrupt" and self.expects_interrupts:
                frame = _script_frame(b"\n".join([*self._held.pop(task), b""]))
                passed.append(line + b" at " + frame[0].strip() if frame else line)
            else:
                self._held[task].append(line)
                self._grew_at[task] = now
        return passed

    def due(self, now: float) -> list[str]:
        """Returns the tasks whose held lines the caller must release."""
        return [task for task in self._held if self._is_due(task, now)]

    def _is_due(self, task: str, now: float) -> bool:
        lines = self._held[task]
        if len(lines) > _MAX_HELD_LINES or now - self._began_at[task] > _MAX_HELD_SECONDS:
            return True
        has_message = _message_start(lines) < len(lines)
        return has_message and now - self._grew_at[task] > _PAUSE_SECONDS

    def release(self, task: str) -> list[bytes]:
        """Returns the held lines of a task, without those that repeat another task's traceback."""
        lines = self._held.pop(task, [])
        if not lines:
            return []
        start = _message_start(lines)
        matches = [(_common_length(lines, seen), by) for by, seen in self._printed if by != task]
        common, other = max(matches, default=(0, ""))
        if common < start:
            self._printed.append((task, lines))
            return lines
        # The first line of the message stays, so that each task's output names its error.
        note = f"(the same traceback as {other})".encode()
        return [note, *lines[start : start + 1], *lines[max(common, start + 1) :]]


def _message_start(lines: list[bytes]) -> int:
    return next((n for n, line in enumerate(lines) if n and line[:1].strip()), len(lines))


def _common_length(one: list[bytes], other: list[bytes]) -> int:
    length = min(len(one), len(other))
    return next((n for n in range(length) if one[n] != other[n]), length)


def last_words(errors: bytes) -> list[bytes]:
    """Returns the message of the error that has ended a program, given the end of its stderr.

    It is that of the last exception, or else the last line.
    """
    lines = _fatal_message(errors)
    if lines is None:
        lines = errors.rstrip().splitlines()
        # The message of `sys.exit` precedes the lines that a worker logs as it leaves.
        return ([line for line in lines if not _NOT_THE_CAUSE.match(line)] or lines)[-1:]
    if len(lines) > _FIRST_LINES:
        lines = [line for line in lines if line.strip()]
    if len(lines) > _FIRST_LINES + _LAST_LINES + 1:
        lines[_FIRST_LINES:-_LAST_LINES] = [b"..."]
    return lines


def failure_summary(errors: bytes) -> list[bytes]:
    """Returns `last_words`, preceded by the line of the script that has raised the error."""
    frame = _script_frame(_IGNORED.sub(b"", errors)) if _fatal_message(errors) else []
    return frame + last_words(errors)


class ErrorIdentity(NamedTuple):
    """An exception's class and line, or else only the last words of a program."""

    text: bytes
    location: bytes = b""


def identity_of(errors: bytes) -> ErrorIdentity:
    """Returns what is equal for two occurrences of an error, given the end of stderr."""
    message = _fatal_message(errors)
    if not message:
        return ErrorIdentity(b"".join(last_words(errors)))
    traceback = _TRACEBACK.findall(_IGNORED.sub(b"", errors))[-1]
    frame = _script_frame(traceback) or traceback.splitlines()[1:]
    return ErrorIdentity(message[0].partition(b":")[0], b"".join(frame))


def origin_of(message: str) -> str | None:
    """Returns the name of the failed worker, if a message only reports another worker's error."""
    match = _REPORTED.search(message)
    return match[1] if match else None


def _fatal_message(errors: bytes) -> list[bytes] | None:
    """Returns the message of the last exception; `None` if no exception has ended the program."""
    *before, message = _TRACEBACK.split(_IGNORED.sub(b"", errors))
    # The message of an error in a graph has frames of its own.
    lines = _FRAME.sub(b"", message).splitlines()
    lines = [line for line in lines if not _NOT_THE_CAUSE.match(line)]
    if not before or sum(bool(line[:1].strip()) for line in lines) > _MAX_MESSAGE_LINES:
        return None
    return b"\n".join(lines).rstrip().splitlines()


def _script_frame(text: bytes) -> list[bytes]:
    """Returns the location and source line of the last frame that is not a library's."""
    frames = [frame for frame in _FRAME.findall(text) if not _LIBRARY_FRAME.search(frame[0])]
    if not frames:
        return []
    location = frames[-1][0]
    sources = [b"    " + source for where, source in frames if where == location and source]
    return [b"  " + location, *sources[-1:]]
