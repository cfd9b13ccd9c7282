"""Turns the bytes that a task writes into lines.

Everything here is about bytes: what a task writes need not be UTF-8, and a launcher that
decodes it would stop a job for the sake of a broken character in a file name.
"""

import re

TERMINAL_VARIABLE = "TF_SYNCDIST_TERMINAL"
"""Tells a task whether its output ends up on a terminal: "1" or "0"."""

# A line longer than this is cut, so that a task which never ends one cannot fill the memory.
MAX_LINE_BYTES = 1 << 20

# Month and day 00 mark a C++ message from before absl::InitializeLog(), which TensorFlow's Python
# package never calls. A script that logs with absl's Python module writes a real date, and stays.
_STARTUP_CHATTER = re.compile(
    rb"I0000 00:00:\d+\.\d+\s+\d+ [^\s:]+:\d+\]"
    rb"|E0000 00:00:\d+\.\d+\s+\d+ cuda_platform\.cc:\d+\] failed call to cuInit:"
    # Two more lines of that error; an empty one follows.
    rb"|=== Source Location Trace: === ?$"
    rb"|external/xla/xla/stream_executor/cuda/cuda_status\.cc:\d+$"
    rb"|WARNING: All log messages before absl::InitializeLog\(\) is called are written to STDERR"
)


def is_startup_chatter(line: bytes) -> bool:
    """Returns whether a line of stderr is TensorFlow's C++ start-up chatter.

    Only messages of severity I, the sentence that announces them, and what a machine without GPU
    answers to the search for one count; other warnings and errors never do.
    """
    return _STARTUP_CHATTER.match(line) is not None


def last_state(line: bytes) -> bytes:
    """Returns what a line showed last: what follows a carriage return replaces the line.

    This is not a terminal, on which a longer text would stand out behind a shorter one.
    """
    states = line.split(b"\r")
    return next((state for state in reversed(states) if state.strip()), states[-1])


class LineBuffer:
    """Collects the bytes of one stream and gives back whole lines.

    A progress bar counts as one line, of which only the last state is given back.
    """

    def __init__(self) -> None:
        self._pending = b""
        self._was_chatter = False

    @property
    def partial(self) -> bytes:
        return last_state(self._pending)

    def feed(self, data: bytes) -> list[bytes]:
        *lines, rest = (self._pending + data).split(b"\n")
        if len(rest) > MAX_LINE_BYTES:
            lines.append(rest)
            rest = b""
        # Earlier states of the line can no longer become its last one.
        head, mark, tail = rest.rpartition(b"\r")
        self._pending = last_state(head) + mark + tail
        return [last_state(line) for line in lines]

    def without_chatter(self, lines: list[bytes]) -> list[bytes]:
        """Leaves out TensorFlow's start-up chatter, and an empty line behind it."""
        kept = []
        for line in lines:
            is_end = self._was_chatter and not line
            self._was_chatter = is_startup_chatter(line)
            if not (is_end or self._was_chatter):
                kept.append(line)
        return kept


_TRACEBACK_START = b"Traceback (most recent call last):"
_MAX_HELD_LINES = 1000
_LIBRARY_FRAME = re.compile(rb'"<frozen |/lib(64)?/python3|-packages/|/tf_syncdist/')


class InterruptFilter:
    """Shortens the traceback of a `KeyboardInterrupt` to the script's innermost frame.

    After Ctrl-C, every worker prints a long traceback through Keras that explains nothing.
    """

    def __init__(self) -> None:
        self._held: list[bytes] = []

    def feed(self, lines: list[bytes], is_last: bool) -> list[bytes]:
        """Returns the lines to print. Lines from the start of a traceback on are held back."""
        passed = []
        for line in lines:
            if line == b"KeyboardInterrupt" and self._held:
                passed.append(self._summary())
                self._held = []
            elif self._held or line == _TRACEBACK_START:
                self._held.append(line)
            else:
                passed.append(line)
        if is_last or len(self._held) > _MAX_HELD_LINES:
            passed += self._held
            self._held = []
        return passed

    def _summary(self) -> bytes:
        frames = [line.strip() for line in self._held if line.lstrip().startswith(b'File "')]
        of_script = [frame for frame in frames if not _LIBRARY_FRAME.search(frame)]
        return b"KeyboardInterrupt" + (b" at " + of_script[-1] if of_script else b"")


# A traceback without the message at its end.
_TRACEBACK = re.compile(rb"^Traceback \(most recent call last\):\n(?:[ \t].*\n|\n)*", re.MULTILINE)

# An exception with more lines behind it than that has not ended the program.
_MOST_LINES = 30

_FIRST_LINES, _LAST_LINES = 5, 5


def last_words(errors: bytes) -> list[bytes]:
    """Returns the message of the error that has ended a program, given the end of its stderr.

    It is that of the last exception, or else the last line.
    """
    *before, message = _TRACEBACK.split(errors)
    lines = message.rstrip().splitlines()
    if not before or len(lines) > _MOST_LINES:
        lines = lines[-1:]
    if len(lines) > _FIRST_LINES + _LAST_LINES:
        lines[_FIRST_LINES:-_LAST_LINES] = [b"..."]
    return lines


# How Python and common libraries report a file that another process is creating or deleting.
_FILE_ERROR = re.compile(
    r"FileExistsError|AlreadyExistsError|already exists|Directory not empty"
    r"|\b(File)?NotFoundError|No such file|File not found|file does not exist"
    r"|Unable to (synchronously )?(open|create|lock) file|database is locked"
    r"|BadZipFile|BadGzipFile|ReadError|EOFError|UnpicklingError|DataLossError|EmptyDataError"
    r"|JSONDecodeError|UnidentifiedImageError|(file|data) (is|was) truncated|corrupted file"
    r"|Failed to read all data",
    re.IGNORECASE,
)


def file_race_advice(error: str) -> str:
    """Returns advice if a worker's error may come from another worker's access to a file."""
    if not _FILE_ERROR.search(error):
        return ""
    return (
        "every worker runs the whole script, so another one may have been creating or deleting "
        "this file. If so, prepare files inside `with strategy.chief_first():` and skip those that "
        "exist (`exist_ok=True`), or write them only `if strategy.is_chief` and call "
        "`strategy.barrier()` before reading them"
    )
