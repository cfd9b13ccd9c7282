"""Records how far each worker got, so that the launcher can tell whether training finished.

Exit codes alone cannot distinguish a worker that the job continued without from one that completed
training and then failed to save the model.
"""

import contextlib
import dataclasses
import enum
import json
import math
import os
import signal
import threading
import time
from collections.abc import Mapping
from typing import Any

from tf_syncdist.cluster import unnamed_files
from tf_syncdist.cluster.hung_process import HUNG_STATUS
from tf_syncdist.cluster.linux_constants import CLOCK_BOOTTIME

_VARIABLE = "TF_SYNCDIST_DEPARTURE_FILE"
# The index of `starttime` among the fields that follow the command name; see proc(5).
_START_TIME_FIELD = 19
# A restarted worker may take this many times as long to start as this process did.
_RESTART_MARGIN = 2
# A process raises these itself, as when native code fails on a damaged file.
_CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL)
_STOPPED_STATUSES = (HUNG_STATUS, 128 + signal.SIGINT, 128 + signal.SIGKILL, 128 + signal.SIGTERM)
_MAX_SAVED = 5

RESTARTS_LEFT_VARIABLE = "TF_SYNCDIST_RESTARTS_LEFT"
"""Environment variable with the number of times that a failed task will still be restarted."""

RESTARTS_VARIABLE = "TF_SYNCDIST_RESTARTS"
"""Environment variable with the number of times that a task has been restarted."""

REFILL_VARIABLE = "TF_SYNCDIST_RESTART_REFILL_SECONDS"
"""Environment variable with the age at which a task's process regains a restart."""


def will_restart() -> bool:
    """Returns whether this process is known to be restarted if it fails."""
    if os.environ.get(RESTARTS_LEFT_VARIABLE, "0") != "0":
        return True
    refill_seconds = float(os.environ.get(REFILL_VARIABLE, math.inf))
    return math.isfinite(refill_seconds) and process_age() > refill_seconds


def job_has_restarts() -> bool | None:
    """Returns whether the job's failed workers are restarted; `None` if that is unknown."""
    if RESTARTS_LEFT_VARIABLE not in os.environ:
        return None
    return will_restart() or os.environ.get(RESTARTS_VARIABLE, "0") != "0"


def restart_seconds() -> float:
    """Returns how long a restarted peer may need to reach this line; 0 without restarts."""
    return _RESTART_MARGIN * process_age() if job_has_restarts() else 0.0


def process_age() -> float:
    """Returns the seconds since this process has started; 0 if the system does not tell."""
    try:
        with open("/proc/self/stat", "rb") as file:
            start_ticks = int(file.read().rpartition(b")")[2].split()[_START_TIME_FIELD])
    except OSError:
        return 0.0
    age = time.clock_gettime(CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
    return max(age, 0.0)


def is_error_status(status: int) -> bool:
    """Returns whether a process has failed by itself, rather than been stopped or evicted.

    Args:
        status: Its exit code, or minus the signal that has ended it.
    """
    return -status in _CRASH_SIGNALS if status <= 0 else status not in _STOPPED_STATUSES


class Ending(enum.StrEnum):
    """How a worker's script has ended."""

    RETURNED = "it has run its last line"
    RAISED = "it has raised an exception outside of `fit`"
    EXITED = "its status is unknown, as after `sys.exit`"
    EXITED_AFTER_FAILED_FIT = "its status is unknown, and its last `fit` has raised an exception"
    INTERRUPTED = "a signal, a failure of the job or an exception in `fit` has ended it"


@dataclasses.dataclass(frozen=True)
class Departure:
    """A worker's view of the job at the moment it left.

    Attributes:
        step: Number of steps that the worker completed.
        final_members: Addresses of the workers that were still members during its last step.
        is_chief: Whether it ended as the chief, and no chief-only code has been left out.
        absent: Addresses of the workers that had neither finished nor rejoined when the job ended.
        ending: The `Ending` of its script, if it has results that await the launcher's cleanup.
        refusal: Why this worker must not be restarted, as when the job has refused it.
        has_finished: Whether it has left as at the end of its script, which ends the job.
        is_cut_off: Whether it has failed because it lost the job, or could not rejoin it.
        missed_workers: The workers whose absence has left examples out; `None` if that is unknown.
        left_out: The job's count of the examples left out, in words, for each of its strategies.
        left_at: For each former member's address, the step at which it left the job.
        exit_of: The worker whose `sys.exit` has ended this worker's `fit`, possibly itself.
        saved: The latest paths to which it has saved a model or weights, oldest first.
        has_nan: Whether its latest training has ended with NaN in the weights.
        has_joined: Whether this process has connected to its job.
        needs_all_workers: Whether the job can only start when all workers have connected.
        has_callback_error: Whether a callback has raised in its latest `fit`, as the chief.
        finished: Addresses of the workers that had finished their scripts when the job ended.
        checkpoint: The path of the latest checkpoint that it has written.
        checkpoint_position: The epoch and the step at which that checkpoint resumes.
        chiefs: The workers that it has seen become the chief.
        seed: The seed of its backup, if the whole job must start again with that.
    """

    step: int = 0
    final_members: list[str] = dataclasses.field(default_factory=list)
    is_chief: bool = False
    absent: list[str] = dataclasses.field(default_factory=list)
    ending: str | None = None
    refusal: str = ""
    has_finished: bool = False
    is_cut_off: bool = False
    missed_workers: list[int] | None = None
    left_out: list[str] = dataclasses.field(default_factory=list)
    left_at: dict[str, int] = dataclasses.field(default_factory=dict)
    exit_of: int | None = None
    saved: list[str] = dataclasses.field(default_factory=list)
    has_nan: bool = False
    has_joined: bool = False
    needs_all_workers: bool = False
    has_callback_error: bool = False
    finished: list[str] = dataclasses.field(default_factory=list)
    checkpoint: str = ""
    checkpoint_position: str = ""
    chiefs: list[int] = dataclasses.field(default_factory=list)
    seed: str = ""


_recorded: dict[str, Any] = {}
_lock = threading.RLock()
# The fields that outlive a strategy's job.
_OF_SCRIPT = {"saved", "has_nan", "left_out", "checkpoint", "checkpoint_position", "chiefs", "seed"}


def is_collected() -> bool:
    """Returns whether a launcher reads this process' record."""
    return _VARIABLE in os.environ


def record(**fields: Any) -> None:
    """Adds fields to this worker's `Departure`. Does nothing without a launcher."""
    with _lock, contextlib.suppress(KeyError, OSError):
        _recorded.update(fields)
        with open(os.environ[_VARIABLE], "w") as file:
            file.write(json.dumps(_recorded))


def record_save(path: str) -> None:
    """Adds a path to `Departure.saved`."""
    earlier = [one for one in _recorded.get("saved", ()) if one != path]
    record(saved=[*earlier, path][-_MAX_SAVED:])


def record_chief(worker: int) -> None:
    record(chiefs=sorted({*_recorded.get("chiefs", ()), worker}))


def record_examples(left_out: str, missed_workers: list[int]) -> None:
    """Adds a strategy's count to `Departure.left_out`, unless it is empty."""
    counts = [*_recorded.get("left_out", ()), left_out]
    record(left_out=list(filter(None, counts)), missed_workers=missed_workers)


def record_joining(needs_all_workers: bool) -> None:
    """Records that this worker has joined a job, and forgets any previous strategy's job.

    If the worker were killed now, the record of its previous job would make it look finished.
    """
    with _lock:
        for name in _recorded.keys() - _OF_SCRIPT:
            del _recorded[name]
    record(has_joined=True, needs_all_workers=needs_all_workers)


class DepartureFile:
    """An unnamed file in which one start of a worker records its departure."""

    def __init__(self) -> None:
        self._file = unnamed_files.create()

    @property
    def variables(self) -> Mapping[str, str]:
        """The environment variable through which the worker finds the file."""
        return {_VARIABLE: unnamed_files.path_of(self._file)}

    def collect(self) -> Departure | None:
        """Closes the file and returns its record, or `None` if the worker wrote none."""
        with self._file as file:
            try:
                return Departure(**json.load(file))
            except ValueError:
                return None
