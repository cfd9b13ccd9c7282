"""The commands `tf-syncdist status`, `logs` and `stop`."""

import argparse
import collections
import contextlib
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from tf_syncdist.cluster import private_socket
from tf_syncdist.cluster.launcher.log_file import plain_text, timestamp
from tf_syncdist.cluster.unattended import log_directory
from tf_syncdist.cluster.unattended.job_record import DEFAULT_DIRECTORY, JobRecord, read_record
from tf_syncdist.cluster.unattended.log_reader import LogReader
from tf_syncdist.cluster.unattended.logged_job import STATUS_REQUEST, STOP_REQUEST

_DESCRIPTIONS = {
    "status": "Shows what a job is doing, or how it has ended.",
    "logs": "Prints the log of a job.",
    "stop": "Lets the tasks of a job save, as on SIGTERM, and waits until the job has ended.",
}
_UNFINISHED_STATUS, _ERROR_STATUS = 1, 2
_POLL_SECONDS = 0.1
# The launcher may ask its hosts three times, for 5 s each.
_ANSWER_SECONDS = 20.0
# Covers closing the connections to other hosts.
_STOP_MARGIN_SECONDS = 60.0
_LAST_LINES = 5


class _CommandError(Exception):
    """The command has failed; the message says what to do."""


def main(command: str, argv: Sequence[str]) -> int:
    """Runs one of the commands, and returns its exit status."""
    options = _parse(command, argv)
    directory = Path(os.path.expanduser(options.log_dir or options.directory or DEFAULT_DIRECTORY))
    # Like other filters, end quietly on Ctrl-C or when `head` has read enough.
    for signum in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_DFL)
    try:
        if command == "status":
            return _status(directory)
        if command == "logs":
            _logs(directory, options.tail, options.follow)
        else:
            _stop(directory)
    except (_CommandError, OSError) as error:
        print(f"tf-syncdist {command}: error: {error}", file=sys.stderr)
        return _ERROR_STATUS
    return 0


def _parse(command: str, argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(f"tf-syncdist {command}", description=_DESCRIPTIONS[command])
    where = parser.add_mutually_exclusive_group()
    where.add_argument("directory", nargs="?", help=f"default: {DEFAULT_DIRECTORY}")
    where.add_argument("--log_dir", help="the job's log directory, as for `launch`")
    if command == "logs":
        parser.add_argument("-f", "--follow", action="store_true", help="wait for the job's end")
        parser.add_argument("-n", "--tail", type=int, metavar="N", help="only the last N lines")
    options = parser.parse_args(argv)
    if command == "logs" and not 0 <= (options.tail or 0) <= sys.maxsize:
        parser.error(f"--tail must be a number of lines. Received: tail={options.tail}.")
    return options


def _find_record(directory: Path) -> JobRecord | None:
    try:
        return log_directory.find_record(directory)
    except FileNotFoundError, NotADirectoryError:
        raise _CommandError(
            f"No job was launched with the log directory {directory}. Pass the job's --log_dir."
        ) from None
    except PermissionError:
        raise _CommandError(
            f"The log directory {directory} belongs to another user. Run the command as the job's "
            "owner."
        ) from None


def _read(directory: Path) -> JobRecord:
    if record := _find_record(directory):
        return record
    raise _CommandError("The job's record is empty or damaged. See `tf-syncdist logs`.")


def _ask(directory: Path, record: JobRecord, request: bytes) -> Any:
    """Returns the launcher's answer, or `None` if no launcher is running."""
    try:
        with private_socket.connect(record.socket_name, _ANSWER_SECONDS) as connection:
            connection.sendall(request, socket.MSG_NOSIGNAL)
            return json.load(connection.makefile("rb"))
    except TimeoutError:
        advice = "It may be suspended; resume it with `fg` or SIGCONT"
    except OSError, ValueError:
        advice = "Run the command on that host, in the same container"
    is_present = log_directory.is_locked(directory) or log_directory.is_listening(record)
    if _read(directory).status is not None:
        return None
    if is_present:
        raise _CommandError(
            f"The launcher runs as process {record.pid} on {record.host}, but does not answer. "
            f"{advice}."
        )
    if record.is_of_this_host:
        return None
    # A free lock proves nothing, because the file system may keep its locks on each host.
    raise _CommandError(
        f"The job was launched on another host, as process {record.pid} on {record.host}, and was "
        f"last seen running at {timestamp(log_directory.last_heartbeat(directory))}. Run the "
        "command on that host. If that host is gone, launch the job again."
    )


def _status(directory: Path) -> int:
    live = _ask(directory, _read(directory), STATUS_REQUEST)
    record = _read(directory)
    is_running = live is not None and record.status is None
    _print(["state: running", *live] if is_running else _describe_end(record))
    started = f"started: {timestamp(record.started_at)}, as process {record.pid} on {record.host}"
    _print([started, f"command: {record.command}", "last output:"])
    _logs(directory, _LAST_LINES, follow=False)
    return 0 if is_running or (record.status == 0 and not record.has_nan) else _UNFINISHED_STATUS


def _describe_end(record: JobRecord) -> list[str]:
    if record.status is None:
        return [
            "state: lost",
            "The launcher has recorded no result; it was killed, or its host went down. Launch "
            "the job again to resume it from its backup.",
        ]
    nan = "NaN in the model and " if record.has_nan else ""
    lines = [f"state: ended with {nan}status {record.status} at {timestamp(record.ended_at)}"]
    lines.append(record.summary)
    if record.dropped_bytes:
        lines.append(f"log: dropped {record.dropped_bytes:,} bytes of output")
    return lines


def _logs(directory: Path, tail: int | None, follow: bool) -> None:
    record = _find_record(directory)
    reader = LogReader(directory)
    lines = reader.new_lines()
    _write(lines if tail is None else collections.deque(lines, tail))
    while follow:
        time.sleep(_POLL_SECONDS)
        # Checked before reading, so that the launcher's last lines are printed. The record is
        # missing for a moment if the script clears the directory.
        with contextlib.suppress(FileNotFoundError):
            record = read_record(directory) or record
        with contextlib.suppress(FileNotFoundError):
            follow = record is not None and log_directory.is_running(directory, record)
        _write(reader.new_lines())


def _stop(directory: Path) -> None:
    record = _read(directory)
    reader = LogReader(directory)
    # Skip the existing lines, which include those of earlier jobs.
    collections.deque(reader.new_lines(), 0)
    seconds = _ask(directory, record, STOP_REQUEST)
    if seconds is None:
        _print(["The job is not running.", *_describe_end(_read(directory))])
        return
    _print([f"Stopping the job; its tasks have {seconds:g} s to save."])
    deadline = time.monotonic() + seconds + _STOP_MARGIN_SECONDS
    while log_directory.is_listening(record):
        if progress := [line for line in reader.new_lines() if b"[launcher] fetching " in line]:
            _write(progress[-1:])
            deadline = max(deadline, time.monotonic() + _STOP_MARGIN_SECONDS)
        if time.monotonic() > deadline:
            raise _CommandError("The job has not ended in time. See `tf-syncdist status`.")
        time.sleep(_POLL_SECONDS)
    _print(_describe_end(_read(directory)))


def _print(lines: Iterable[str]) -> None:
    _write(plain_text(line.encode(errors="replace")) + b"\n" for line in lines)


def _write(lines: Iterable[bytes]) -> None:
    sys.stdout.buffer.writelines(lines)
    sys.stdout.buffer.flush()
