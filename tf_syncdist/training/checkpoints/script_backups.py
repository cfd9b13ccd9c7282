"""Keeps the backups of completed `fit` calls until the chief's script has ended by itself."""

import collections
import dataclasses
import multiprocessing
import os
import sys
import threading

from tf_syncdist.training.checkpoints import backup_names
from tf_syncdist.training.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.training.checkpoints.backup_names import BackupName
from tf_syncdist.training.checkpoints.backup_search import DirectoryHistory
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.job.result_file import BUDGET_VARIABLE, budget_bytes
from tf_syncdist.training.job.worker import Worker


@dataclasses.dataclass(frozen=True)
class KeptResult:
    """A result that awaits its deletion.

    Attributes:
        directory: Its directory.
        name: Its name.
        nbytes: Its size, if that is known.
        is_responsible: Whether this worker deletes it even if it is not the chief.
        is_private: Whether the chief has a copy of its own elsewhere.
    """

    directory: BackupDirectory
    name: BackupName
    nbytes: int = 0
    is_responsible: bool = False
    is_private: bool = False


def can_outlive_fit() -> bool:
    """Returns whether the end of this process is the end of a script, which Python reports.

    That does not hold in a notebook, in a Ray actor or in a child of `multiprocessing`.
    """
    is_interactive = hasattr(sys, "ps1")
    is_main_thread = threading.current_thread() is threading.main_thread()
    is_main_process = multiprocessing.parent_process() is None and "RAY_JOB_ID" not in os.environ
    return is_main_thread and is_main_process and not is_interactive


class ScriptBackups:
    """The backups of all `fit` calls of this process, under any of its strategies."""

    def __init__(self) -> None:
        self._histories: dict[str, DirectoryHistory] = collections.defaultdict(DirectoryHistory)
        self._kept: dict[int, KeptResult] = {}
        self._worker: Worker | None = None
        self._pid = 0

    def history_of(self, directory: BackupDirectory) -> DirectoryHistory:
        return self._histories[directory.location]

    @property
    def kept(self) -> list[tuple[str, BackupName]]:
        """Checkpoints list these, because a resumed script may never name their directories."""
        return [(one.directory.path, one.name) for one in self._kept.values()]

    def delete_at_end(self, worker: Worker, result: KeptResult) -> None:
        if self._pid != os.getpid():
            self._pid = os.getpid()
            # `atexit` is too late: by then, the thread pools of storage clients have shut down.
            threading._register_atexit(self.on_script_end)  # type: ignore[attr-defined]
        self._worker = worker
        if result.nbytes or result.name.training not in self._kept:
            self._kept[result.name.training] = result
        self._enforce_budget(worker)

    def _enforce_budget(self, worker: Worker) -> None:
        """Deletes the oldest results of this run, but never the latest one."""
        sized = [one for one in self._kept.values() if one.nbytes]
        while len(sized) > 1 and sum(one.nbytes for one in sized) > budget_bytes():
            oldest = self._kept.pop(sized.pop(0).name.training)
            if worker.is_chief or oldest.is_responsible:
                self._delete(oldest)
            worker.say_once(
                "the backups of completed `fit` calls exceed their disk budget, so the oldest are "
                f"deleted. A restarted job repeats those calls unless you raise {BUDGET_VARIABLE}"
            )

    def on_script_end(self) -> None:
        """Deletes the results, unless a restarted job may need them."""
        worker = self._worker
        if worker is None or os.getpid() != self._pid:
            return
        end, results = worker.script_end(), list(self._kept.values())
        self._kept.clear()
        if not end.is_by_itself:
            return
        if not end.is_chief:
            results = _deletable_by_peer(worker, [one for one in results if one.is_responsible])
        for result in results:
            self._delete(result)

    def _delete(self, result: KeptResult) -> None:
        directory = result.directory
        if result.name.training in self.history_of(directory).unclear:
            return
        self.history_of(directory).wait_for_write()
        # After SIGTERM, a host writes the last epoch and then the result.
        directory.latest = result.name.successor
        try:
            files = directory.files()
            if any(map(directory.latest.supersedes, backup_names.checkpoints_in(files))):
                directory.clear(files, with_leftovers=False)
                directory.delete_if_empty()
        except OSError as error:
            say(directory.describe_failed_cleanup(str(error)))


def _deletable_by_peer(worker: Worker, results: list[KeptResult]) -> list[KeptResult]:
    """Waits for the end of the job; returns the results that a worker besides the chief deletes."""
    member = worker.member
    if member is None or not results:
        return []
    member.close(stays_for_chief=True)
    if worker.session.job_state.has_script_ended:
        return results
    has_raised = getattr(sys, "last_value", None) is not None
    # These copies would make the next run restore old results, and the chief has its own.
    return [one for one in results if one.is_private and (has_raised or member.has_outwaited_chief)]


script_backups = ScriptBackups()
