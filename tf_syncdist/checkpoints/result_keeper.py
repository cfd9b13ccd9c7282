"""Connects one `fit` call to what the process knows of its script; see `script_backups.py`."""

from typing import Any, NamedTuple, Protocol

from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_matching import CallIdentity
from tf_syncdist.checkpoints.backup_names import BackupName
from tf_syncdist.checkpoints.backup_search import FoundBackup, Team
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpoint_team import CheckpointTeam
from tf_syncdist.checkpoints.job_backups import JobBackups
from tf_syncdist.checkpoints.run_fingerprint import RunFingerprint
from tf_syncdist.checkpoints.script_backups import (
    KeptResult,
    can_outlive_fit,
    script_backups,
)
from tf_syncdist.checkpoints.storage.redaction import with_password_from
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker


class FingerprintSource(Protocol):
    """What checkpoints need of `CallInputs`."""

    def fingerprint(self) -> RunFingerprint: ...

    def record_changed_values(self) -> None: ...


class CallDescription(NamedTuple):
    """Lets a call find its checkpoints among those of others, and check that they are valid."""

    identity: CallIdentity
    epochs: int
    inputs: FingerprintSource


class ResultKeeper:
    """Records which results the script owns, and on which calls the later ones depend.

    Args:
        worker: This worker; `None` without a strategy of this package.
        directory: The call's directory.
        backups: The call's checkpoints.
        inputs: The source of its fingerprint.
    """

    def __init__(
        self,
        worker: Worker | None,
        directory: BackupDirectory,
        backups: JobBackups,
        inputs: FingerprintSource,
    ) -> None:
        self._worker, self._directory = worker, directory
        self._backups, self._inputs = backups, inputs
        self._keeps_result = backups.owner.keeps_result

    def search(self, team: Team, is_catching_up: bool) -> FoundBackup | None:
        """Returns the checkpoint to resume from; see `JobBackups.start`."""
        follows_outdated = self._keeps_result and script_backups.has_outdated
        return self._backups.start(team, follows_outdated, is_catching_up)

    def after_search(self, restored: Checkpoint | None) -> None:
        if self._keeps_result and self._backups.match.outdated:
            script_backups.has_outdated = True
        for name in self._backups.other_results:
            self._keep(self._directory, name, is_own=False)
        self._inherit([] if restored is None else restored.earlier)

    def share(self, team: CheckpointTeam) -> None:
        """Completes what a restarted worker knows of the script's calls, including this one."""
        own_tokens = [self._backups.owner.fingerprint.token] if self._keeps_result else []
        for results, tokens in team.all_gather((script_backups.kept, own_tokens)).values():
            self._inherit(results)
            script_backups.calls.update(tokens)

    def record_completion(self, is_trained: bool) -> None:
        """Makes the fingerprints of later calls depend on this call."""
        script_backups.has_results |= self._keeps_result
        script_backups.has_trained |= is_trained or not self._keeps_result
        # A restored result brings the token with which it was trained.
        if is_trained and self._keeps_result:
            script_backups.calls.add(self._backups.owner.fingerprint.token)
        self._inputs.record_changed_values()

    def keep_result(self, name: BackupName, nbytes: int, earlier: list[tuple[str, Any]]) -> None:
        """Keeps this call's result, and the `earlier` ones that it lists, until the script ends."""
        script_backups.history_of(self._directory).closed.add(name.training)
        self._inherit(earlier)
        self._keep(self._directory, name, nbytes)

    def _inherit(self, results: list[tuple[str, Any]]) -> None:
        """Takes over the results of calls that this process may have skipped."""
        for path, name in results:
            where = with_password_from(self._directory.given_path, path)
            directory, result = BackupDirectory(where, 1, say), BackupName(*name)
            # A later call of the same statement must not take it for its own, outdated result.
            script_backups.history_of(directory).closed.add(result.training)
            self._keep(directory, result)

    def _keep(
        self, directory: BackupDirectory, name: BackupName, nbytes: int = 0, is_own: bool = True
    ) -> None:
        if self._worker is None or not can_outlive_fit():
            return
        result = KeptResult(directory, name, nbytes, self._backups.is_writer, is_own)
        script_backups.keep(self._worker, result)
