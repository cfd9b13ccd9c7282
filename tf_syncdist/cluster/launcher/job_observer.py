"""The interface through which `--log_dir` follows a job."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from tf_syncdist.cluster.launcher.log_file import LogFile
from tf_syncdist.cluster.launcher.relay import Console
from tf_syncdist.cluster.launcher.task import Task


class RunningJob(NamedTuple):
    """What an observer may read, on any thread.

    Attributes:
        tasks: The job's tasks; an elastic job appends to the list.
        link: The link that opens the status page, or an empty string.
        fetch: For a job over ssh, `StatusProxy.fetch`.
    """

    tasks: Sequence[Task]
    link: str
    fetch: Callable[[str], tuple[str, str, int]] | None = None


class JobObserver:
    """Ignores all events, as for a job without a log directory."""

    log: LogFile | None = None

    def on_start(self, job: RunningJob, console: Console) -> None:
        """Called when all checks have passed, just before the tasks start."""

    def on_end(self, status: int, summary: str, has_nan: bool = False) -> None:
        """Called with the exit status, its explanation, and whether the model contains NaN."""
