"""Keeps the backups of completed `fit` calls within their disk budget, until the script ends.

Beyond the budget, the oldest backups are deleted, first those that are set aside, but never the
latest result.
"""

import collections
import dataclasses
import multiprocessing
import os
import sys
import threading

from tf_syncdist.checkpoints import result_cleanup
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_names import BackupName
from tf_syncdist.checkpoints.directory_history import DirectoryHistory
from tf_syncdist.checkpoints.directory_lock import DirectoryLock
from tf_syncdist.checkpoints.storage import locations
from tf_syncdist.cluster import departures, result_list
from tf_syncdist.cluster.departures import Ending
from tf_syncdist.cluster.result_list import ListedResult
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.result_file import BUDGET_VARIABLE, budget_bytes
from tf_syncdist.worker.script_ending import last_line
from tf_syncdist.worker.worker import Worker

# The checkpoints of the next call, and the script's own files, need the other half.
_MAX_FRACTION_OF_FREE_SPACE = 0.5


@dataclasses.dataclass(frozen=True)
class KeptResult:
    """A result that awaits the end of the script.

    Attributes:
        directory: Its directory.
        name: Its name.
        nbytes: Its size, if that is known.
        is_responsible: Whether this worker deletes it even if it is not the chief.
        is_own: False if it may be of a call that the script skips, or else of another experiment.
    """

    directory: BackupDirectory
    name: BackupName
    nbytes: int = 0
    is_responsible: bool = False
    is_own: bool = True

    @property
    def listed(self) -> ListedResult:
        return ListedResult(self.directory.location, self.name, self.is_own)


def can_outlive_fit() -> bool:
    """Returns whether the end of this process is the end of a script, which Python reports.

    That does not hold in a notebook, in a Ray actor or in a child of `multiprocessing`.
    """
    is_interactive = hasattr(sys, "ps1")
    is_main_thread = threading.current_thread() is threading.main_thread()
    is_main_process = multiprocessing.parent_process() is None and "RAY_JOB_ID" not in os.environ
    return is_main_thread and is_main_process and not is_interactive


class ScriptBackups:
    """The backups of all `fit` calls of this process, under any of its strategies.

    Attributes:
        calls: The `RunFingerprint.token` of each call that the script has completed.
        has_results: Whether one of those calls has kept its result.
        has_calls_without_backup: Whether one of them had no `BackupAndRestore`.
        has_trained: Whether one of them was trained, rather than restored.
        has_outdated: Whether a call has found its backup outdated.
    """

    def __init__(self) -> None:
        self.calls: set[int] = set()
        self.has_results = self.has_calls_without_backup = False
        self.has_trained = self.has_outdated = False
        self._histories: dict[str, DirectoryHistory] = collections.defaultdict(DirectoryHistory)
        self._kept: dict[int, KeptResult] = {}
        self._worker: Worker | None = None
        self._pid = 0
        self._lock: DirectoryLock | None = None

    def history_of(self, directory: BackupDirectory) -> DirectoryHistory:
        return self._histories[directory.location]

    @property
    def kept(self) -> list[tuple[str, BackupName]]:
        """Checkpoints list these, because a resumed script may never name their directories."""
        return [(one.directory.path, one.name) for one in self._kept.values() if one.is_own]

    def keep(self, worker: Worker, result: KeptResult) -> None:
        """Keeps a result until the script ends."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            last_line.watch()
            # `atexit` is too late: by then, the thread pools of storage clients have shut down.
            threading._register_atexit(self.on_script_end)  # type: ignore[attr-defined]
        self._worker = worker
        known = self._kept.get(result.name.training)
        if known is None or result.nbytes or result.is_own > known.is_own:
            self._kept.pop(result.name.training, None)
            self._kept[result.name.training] = result
            if result.is_own and (worker.is_chief or result.is_responsible):
                if known is None and os.environ.get(departures.RESTARTS_VARIABLE, "0") != "0":
                    # This worker's previous process may have set it aside as it exited.
                    result_cleanup.take_back([result.listed], say)
                # Not at exit, because this worker may be killed and the job succeed without it.
                result_list.add(result.listed)
        if result.nbytes:
            self._enforce_budget(worker, result.directory)

    def keep_lock(self, lock: DirectoryLock) -> None:
        """Keeps other jobs out of the latest result's directory, also between `fit` calls."""
        # A search may use more directories than a process can keep open.
        if self._lock is not None:
            self._lock.release()
        self._lock = lock

    def _enforce_budget(self, worker: Worker, current: BackupDirectory) -> None:
        """Deletes backups that are set aside, then the oldest results, but never the latest one."""
        sized = [one for one in self._kept.values() if one.nbytes]
        with_others = [(where, h) for where, h in self._histories.items() if h.set_aside]
        used = sum(one.nbytes for one in sized)
        used += sum(sum(history.set_aside.values()) for _, history in with_others)
        limit = min(budget_bytes(), _MAX_FRACTION_OF_FREE_SPACE * (used + current.free_bytes()))
        for location, history in with_others:
            while used > limit and history.set_aside:
                used -= history.delete_oldest_set_aside(BackupDirectory(location, 1, say), say)
        while used > limit and len(sized) > 1:
            oldest = self._kept.pop(sized.pop(0).name.training)
            used -= oldest.nbytes
            if worker.is_chief or oldest.is_responsible:
                self.history_of(oldest.directory).wait_for_write()
                result_cleanup.delete(oldest.directory, oldest.name, say)
            worker.say_once(
                "the backups of completed `fit` calls exceed their disk budget, or half of the "
                "free space, so the oldest are deleted. A restarted job repeats those calls unless "
                f"you raise {BUDGET_VARIABLE} or use a larger disk"
            )

    def on_script_end(self) -> None:
        """Deletes the results, sets them aside, or keeps them for a restart."""
        worker = self._worker
        if worker is None or os.getpid() != self._pid:
            return
        end = worker.script_end()
        results = [
            one
            for one in self._kept.values()
            if (end.is_chief or one.is_responsible) and (one.is_own or self._is_unclaimed(one))
        ]
        self._kept.clear()
        if result_list.exists():
            for result in results:
                result_list.add(result.listed)
            departures.record(ending=end.ending, is_chief=end.is_chief)
            if end.is_chief and not _must_resume(end.ending):
                self._hand_over(worker, results)
        elif results and (has_succeeded := _outcome(worker)) is not None:
            message = self._clean_up(results, has_succeeded)
            if message and end.is_chief:
                reason = _LACKS_EXAMPLES if end.ending is Ending.RETURNED else _UNKNOWN_SUCCESS
                say(f"{reason}; {message}")

    def _hand_over(self, worker: Worker, results: list[KeptResult]) -> None:
        """Leaves the results in a state that is safe even if the launcher's cleanup fails."""
        self._clean_up(results, deletes=False)
        # The script may have configured the storage client, which no other process can repeat.
        remote = [one for one in results if locations.is_url(one.directory.location)]
        if remote and _outcome(worker):
            self._clean_up(remote, deletes=True)
            for result in remote:
                result_list.add(result.listed._replace(is_settled=True))

    def _clean_up(self, results: list[KeptResult], deletes: bool) -> str:
        for result in results:
            self.history_of(result.directory).wait_for_write()
        return result_cleanup.clean_up([one.listed for one in results], deletes, say)

    def _is_unclaimed(self, result: KeptResult) -> bool:
        """Returns whether no later call has found another run's result outdated or unclear."""
        history, training = self.history_of(result.directory), result.name.training
        return training not in {*history.unclear, *(name.training for name in history.set_aside)}


_LACKS_EXAMPLES = "a worker has failed, and training has left out its examples"
_UNKNOWN_SUCCESS = "without the launcher, the job cannot tell whether `sys.exit` means a success"


def _must_resume(ending: Ending) -> bool:
    """Returns whether this worker's script is known to have failed."""
    return ending in (Ending.INTERRUPTED, Ending.RAISED) or last_line.fault == pb.SCRIPT_ERROR


def _outcome(worker: Worker) -> bool | None:
    """Returns whether the script is known to have succeeded; `None` if the job must resume."""
    end, member = worker.script_end(), worker.member
    if _must_resume(end.ending):
        return None
    if member is None or (end.is_chief and end.ending is not Ending.RETURNED):
        return end.ending is Ending.RETURNED
    member.is_exiting = True
    member.close(stays_for_chief=not end.is_chief)
    if end.is_chief:
        if member.leaving.lacks_examples:
            return False
        return None if member.leaving.has_failed_peer else True
    if worker.session.job_state.has_script_ended:
        return True
    # The chief may have succeeded without saying so, and this copy would outlive its own.
    has_chief_failed = worker.session.job_state.faults.get(0) in (pb.SCRIPT_ERROR, pb.FAILING_EXIT)
    return False if member.leaving.has_chief_survived and not has_chief_failed else None


script_backups = ScriptBackups()
