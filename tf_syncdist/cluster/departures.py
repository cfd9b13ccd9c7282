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
import time
from collections.abc import Mapping
from typing import Any

from tf_syncdist.cluster import unnamed_files

_VARIABLE = "TF_SYNCDIST_DEPARTURE_FILE"
# The index of `starttime` among the fields that follow the command name; see proc(5).
_START_TIME_FIELD = 19
# A restarted worker may take this many times as long to start as this process did.
_RESTART_MARGIN = 2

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
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")
    return max(age, 0.0)


class Ending(str, enum.Enum):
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
        refusal: Why the job has refused the worker, if a restart would be refused as well.
    """

    step: int = 0
    final_members: list[str] = dataclasses.field(default_factory=list)
    is_chief: bool = False
    absent: list[str] = dataclasses.field(default_factory=list)
    ending: str | None = None
    refusal: str = ""


_recorded: dict[str, Any] = {}


def record(**fields: Any) -> None:
    """Adds fields to this worker's `Departure`. Does nothing without a launcher."""
    _recorded.update(fields)
    with contextlib.suppress(KeyError, OSError), open(os.environ[_VARIABLE], "w") as file:
        json.dump(_recorded, file)


def retract() -> None:
    """Empties the launcher's record, because this worker has joined another strategy's job.

    If the worker were killed now, the record of its previous job would make it look finished.
    """
    with contextlib.suppress(KeyError, OSError):
        os.truncate(os.environ[_VARIABLE], 0)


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
