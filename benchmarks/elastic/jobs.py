"""Workers of elastic jobs that benchmarks start, and what these have noted."""

from __future__ import annotations

import json
import pathlib
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from benchmarks.common.processes import ClusterFailedError

_ENVIRONMENT = {"TF_CPP_MIN_LOG_LEVEL": "3", "CUDA_VISIBLE_DEVICES": "-1"}
_LOG_TAIL_LINES = 20

# Starts a command with its log file and what is put over the environment.
Start = Callable[[list[str], pathlib.Path, Mapping[str, str]], "subprocess.Popen[bytes]"]


class Worker:
    """A process of benchmarks.elastic.worker, which has imported TensorFlow before it is needed.

    Args:
        name: Of its files.
        directory: Where they are.
        start: Starts its process.
        environment: Where its job is.
        flags: Of the worker.
    """

    def __init__(
        self,
        name: str,
        directory: pathlib.Path,
        start: Start,
        environment: Mapping[str, str],
        flags: list[str],
    ) -> None:
        self._events, self._go = directory / f"{name}.events", directory / f"{name}.go"
        self._log = directory / f"{name}.log"
        files = [f"--events_file={self._events}", f"--start_file={self._go}"]
        command = [sys.executable, "-m", "benchmarks.elastic.worker", *files, *flags]
        self.process = start(command, self._log, {**_ENVIRONMENT, **environment})

    def go(self) -> float:
        """Lets it join its job, and returns when."""
        self._go.touch()
        return time.time()

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Returns what it has noted of a kind."""
        if not self._events.exists():
            return []
        *lines, _ = self._events.read_text().split("\n")
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def until(self, there: Callable[[], Any], what: str, seconds: float = 120.0) -> Any:
        """Waits until a function returns something true, and returns that."""
        deadline = time.monotonic() + seconds
        while not (found := there()):
            if self.process.poll() is not None or time.monotonic() > deadline:
                lines = self._log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:]
                text = "\n".join(lines)
                raise ClusterFailedError(f"Expected {what} within {seconds:g} s:\n{text}")
            time.sleep(0.01)
        return found


def steps_between(ends: Sequence[float], start: float, stop: float) -> float:
    """Returns how many steps were done in a time, with parts of the first and the last one."""
    done = 0.0
    for begin, end in zip(ends, ends[1:], strict=False):
        done += max(0.0, min(end, stop) - max(begin, start)) / (end - begin)
    return done
