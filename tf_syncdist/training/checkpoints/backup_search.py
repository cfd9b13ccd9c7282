"""Finds the checkpoint from which a job resumes, on whichever host it is.

All workers run the search together and decide from the same messages, so they all get the same
checkpoint or the same error. The job starts from scratch only if every directory was listed.
"""

import collections
import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from tf_syncdist.errors import BackupError
from tf_syncdist.training.checkpoints import backup_matching, backup_names, backup_roster
from tf_syncdist.training.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.training.checkpoints.backup_matching import BackupOwner
from tf_syncdist.training.checkpoints.backup_names import DAMAGED, INCOMPLETE, BackupName
from tf_syncdist.training.checkpoints.backup_roster import Roster
from tf_syncdist.training.checkpoints.checkpoint import Checkpoint

# Limits the size of a worker's report, and so how far back a training can fall.
_MAX_OFFERED = 16
_MAX_ERROR_CHARACTERS = 1000

_VALID, _DAMAGED, _INCOMPLETE, _INACCESSIBLE = "valid", "damaged", "incomplete", "inaccessible"
# A verdict, a text, and for a valid file its bytes and its checkpoint.
_Read = tuple[str, str, bytes | None, Checkpoint | None]


class Team(Protocol):
    """The workers that save checkpoints together; see `CheckpointTeam`."""

    def all_gather(self, value: Any) -> dict[int, Any]: ...

    def broadcast(self, value: Any) -> Any: ...


class FoundBackup(NamedTuple):
    """A valid checkpoint; `place` is its path and, if that matters, the worker that holds it."""

    name: BackupName
    place: str
    checkpoint: Checkpoint


@dataclasses.dataclass
class DirectoryHistory:
    """What this process knows of a directory from its earlier `fit` calls.

    Attributes:
        opened: The trainings that its calls have started or resumed.
        closed: The trainings of its completed calls. No later call may resume them.
        unclear: The trainings that it could not assign to a call, and must keep.
        adopted: The trainings that it has resumed although other statements had written them, by
            `CallIdentity.statements`. That is right if the user has edited the call since.
        owners: The owner of each checkpoint that it has read.
        wait_for_write: Waits until the last result has been written.
    """

    opened: set[int] = dataclasses.field(default_factory=set)
    closed: set[int] = dataclasses.field(default_factory=set)
    unclear: set[int] = dataclasses.field(default_factory=set)
    adopted: dict[int, int] = dataclasses.field(default_factory=dict)
    owners: dict[BackupName, BackupOwner] = dataclasses.field(default_factory=dict)
    wait_for_write: Callable[[], object] = lambda: None


class BackupSearch:
    """One worker's part in the search.

    Args:
        directory: This worker's directory.
        team: The workers.
        roster: The workers that take part.
        worker: This worker's index.
        warn: Called with a message for the user.
        call: The `fit` call that is starting. The first worker's counts.
        history: What this process knows of the directory.

    Attributes:
        of_other_calls: The newest checkpoint and the owner of each training of another call.
        can_write: False if this worker's trial write has failed.
        files: The files that this worker has found; none if another worker lists its directory.
        incomplete: The files of this worker whose write turned out to have been interrupted.
        highest_number: The highest number of a checkpoint on any host, valid or not.
    """

    def __init__(
        self,
        directory: BackupDirectory,
        team: Team,
        roster: Roster,
        worker: int,
        warn: Callable[[str], None],
        call: BackupOwner,
        history: DirectoryHistory,
    ) -> None:
        self.of_other_calls: dict[int, tuple[BackupName, BackupOwner]] = {}
        self._call, self._history = call, history
        # The files that were read for their owners: the last valid one, and all others.
        self._reads: dict[BackupName, _Read] = {}
        self.can_write = True
        self.files: list[str] = []
        self.incomplete: list[BackupName] = []
        self.highest_number = -1
        self._directory, self._team, self._roster = directory, team, roster
        self._worker, self._warn = worker, warn
        self._searchers = backup_roster.writers(roster)

    def run(self) -> FoundBackup | None:
        """Returns the newest valid checkpoint, or `None` if no host has a checkpoint.

        Raises:
            BackupError: If the first worker cannot write, if a directory or the newest checkpoint
                is inaccessible, or if all checkpoints are damaged.
        """
        own = self._survey() if self._worker in self._searchers else None
        reports = {worker: found for worker, found in self._team.all_gather(own).items() if found}
        for worker, report in reports.items():
            if report["error"]:
                raise BackupError(self._on(worker, report["error"]))
        held = {w: backup_names.checkpoints_in(report["names"]) for w, report in reports.items()}
        candidates = backup_roster.resume_order(held)
        self.highest_number = max((name.number for name, _ in candidates), default=-1)
        own_trainings = self._match(reports, [name for name, _ in candidates])
        found = self._first_valid([one for one in candidates if one[0].training in own_trainings])
        if found is None and (lost := [w for w in self._searchers if w not in reports]):
            raise BackupError(
                f"Worker {lost[0]} was lost while it looked for backups, so the job cannot tell "
                "whether to resume. Start the job again."
            )
        return found

    def _match(self, reports: dict[int, Any], names: list[BackupName]) -> list[int]:
        """Returns the trainings of this call; `names` are those of all hosts, newest first."""
        if not reports:
            return []
        closed = {training for report in reports.values() for training in report["closed"]}
        opened = {training for report in reports.values() for training in report["opened"]}
        newest = {name.training: name for name in reversed(names) if name.training not in closed}
        described = sorted(pair for report in reports.values() for pair in report["owners"])
        known = {training: BackupOwner.parse(owner) for (_, training), owner in described}
        call = BackupOwner.parse(reports[min(reports)]["call"])
        self._check_not_adopted(call)
        found = backup_matching.match(
            call, {training: known.get(training) for training in newest}, opened
        )
        for training in known.keys() & set(found.own) - opened:
            if (statements := known[training].identity.statements) != call.identity.statements:
                self._history.adopted[statements] = training
        for training in newest.keys() & known.keys() - set(found.own):
            self.of_other_calls[training] = (newest[training], known[training])
        if self._worker == min(reports):
            unclear = [newest[t] for t in found.unclear if t not in self._history.unclear]
            self._explain(unclear, [newest[training] for training in found.outdated])
        self._history.unclear.update(found.unclear)
        self._history.unclear.difference_update(found.own)
        return found.own

    def _check_not_adopted(self, call: BackupOwner) -> None:
        if self._history.adopted.get(call.identity.statements) in self._history.closed:
            raise BackupError(
                "An earlier `fit` call has resumed and completed this call's backup in "
                f"{self._directory.path}, so this call would repeat the training. If it retries "
                "the earlier call, make it only after an exception, and run the script again. "
                "Otherwise give each call a new directory."
            )

    def _explain(self, unclear: list[BackupName], outdated: list[BackupName]) -> None:
        if unclear:
            self._warn(
                f"it is unclear whether {self._directory.place(max(unclear))} belongs to this "
                "`fit` call, so the call starts from the beginning and keeps that backup. If a "
                "later call resumes from it, this is harmless. Otherwise give each call its own "
                "directory"
            )
        if outdated:
            self._warn(
                f"{self._directory.place(max(outdated))} is a result of this `fit` call with "
                "another model, input or number of epochs, so the call starts from the beginning. "
                "If the script shuffles or splits its data at random, give it a seed"
            )

    def _survey(self) -> dict[str, Any]:
        """Tests this worker's directory with a write, and lists it."""
        directory, token = self._directory, self._roster[self._worker].token
        reason = ""
        try:
            directory.claim(token)
        except OSError as error:
            self.can_write = False
            reason = str(error)[:_MAX_ERROR_CHARACTERS]
            if self._worker == self._searchers[0]:
                return {
                    "error": f"Cannot write backups to {directory.path}: {reason}. Training has "
                    "not started. Check the path, the permissions and the free space."
                }
        try:
            self.files = directory.files_with_claim(token) if self.can_write else directory.files()
        except OSError as error:
            return {
                "error": f"Cannot list the backups in {directory.path}: "
                f"{str(error)[:_MAX_ERROR_CHARACTERS]}. Training has not started, because it "
                "might have to resume. Start the job again when the directory is accessible."
            }
        if not self.can_write:
            self._warn(
                f"worker {self._worker} cannot write backups to {directory.path}: {reason}. Its "
                "host keeps no copy of them in this training"
            )
        by_training: dict[int, list[BackupName]] = collections.defaultdict(list)
        for name in backup_names.checkpoints_in(self.files):
            by_training[name.training] = [name, *by_training[name.training]][:_MAX_OFFERED]
        closed = by_training.keys() & self._history.closed
        unclosed = (names for training, names in by_training.items() if training not in closed)
        return {
            "error": "",
            "names": [str(name) for names in by_training.values() for name in names],
            "owners": [*filter(None, map(self._find_owner, unclosed))],
            "opened": sorted(by_training.keys() & self._history.opened),
            "closed": sorted(closed),
            "call": self._call,
        }

    def _find_owner(self, names: list[BackupName]) -> tuple[BackupName, BackupOwner] | None:
        """Returns the first readable checkpoint of a training with its owner, if it names one."""
        for name in names:
            if name not in self._history.owners:
                self._reads = {n: read for n, read in self._reads.items() if read[0] != _VALID}
                *_, checkpoint = self._reads[name] = self._read(name)
                if checkpoint is None:
                    continue
                if checkpoint.owner is None:
                    return None
                self._history.owners[name] = BackupOwner.parse(checkpoint.owner)
            return name, self._history.owners[name]
        return None

    def _first_valid(self, candidates: list[tuple[BackupName, list[int]]]) -> FoundBackup | None:
        damage: list[tuple[int, BackupName, str]] = []
        for name, holders in candidates:
            inaccessible = ""
            for holder in holders:
                verdict, text, checkpoint = self._fetch(name, holder)
                if checkpoint is not None:
                    self._report_damage(damage)
                    if holder == self._worker and f"{name}{DAMAGED}" in self.files:
                        self._directory.mark_intact(name)
                    return FoundBackup(name, text, checkpoint)
                if verdict == _DAMAGED:
                    damage.append((holder, name, text))
                elif verdict == _INACCESSIBLE:
                    inaccessible = inaccessible or text
            if inaccessible:
                # The file may be intact, so resuming from an older one could lose progress.
                raise BackupError(
                    f"The backup {inaccessible}. Training has not started. Start the job again "
                    "when the file is accessible, or delete it to give up its progress."
                )
        if damage:
            raise BackupError(
                f"The backup {damage[0][2]}, and there is no valid older one. Delete it to resume "
                "from an intact copy, if you have one to put there. To start from the beginning, "
                "delete all backups in that directory."
            )
        return None

    def _report_damage(self, damage: list[tuple[int, BackupName, str]]) -> None:
        for holder, name, text in damage:
            if holder != self._worker:
                continue
            self._warn(f"the backup {text}; keeping it, and resuming from the newest valid one")
            self._directory.mark_damaged(name)

    def _fetch(self, name: BackupName, holder: int) -> tuple[str, str, Checkpoint | None]:
        """Gives all workers one copy of a checkpoint: a verdict, a text, and the checkpoint."""
        message = checkpoint = None
        if holder == self._worker:
            read = self._reads.pop(name) if name in self._reads else self._read(name)
            verdict, text, data, checkpoint = read
            message = verdict, text, data
        if (received := self._team.broadcast(message)) is None:
            return _INACCESSIBLE, f"{name} cannot be read, because worker {holder} was lost", None
        verdict, text, data = received
        if data is None:
            return verdict, text, None
        return verdict, text, checkpoint or Checkpoint.from_bytes(data)

    def _read(self, name: BackupName) -> _Read:
        place = self._directory.place(name)
        located = f"{place} on worker {self._worker}" if len(self._roster) > 1 else place
        try:
            data = self._directory.read(name)
        except OSError as error:
            return _INACCESSIBLE, f"{located} cannot be read ({error})", None, None
        try:
            checkpoint = Checkpoint.from_bytes(data)
            return _VALID, located if self._worker else place, data, checkpoint
        except ValueError as error:
            if f"{name}{INCOMPLETE}" not in self.files:
                return _DAMAGED, f"{located} cannot be read ({error})", None, None
        self.incomplete.append(name)
        self._warn(f"ignoring {place}, because its write was interrupted")
        return _INCOMPLETE, "", None, None

    def _on(self, worker: int, error: str) -> str:
        return error if worker == self._worker else f"On worker {worker}: {error}"
