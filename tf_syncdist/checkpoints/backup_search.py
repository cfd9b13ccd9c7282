"""Finds the checkpoint from which a job resumes, on whichever host it is.

All workers run the search together and decide from the same messages, so they all get the same
checkpoint or the same error. The job starts from scratch only if every directory was listed.
"""

import collections
import contextlib
import os
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, Protocol

from tf_syncdist.checkpoints import (
    backup_matching,
    backup_names,
    backup_roster,
    migration,
    resume_messages,
    seed_restart,
    state_tree,
)
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_matching import (
    ACCEPT_VARIABLE,
    BackupMatch,
    BackupOwner,
    MatchContext,
)
from tf_syncdist.checkpoints.backup_names import (
    ASIDE,
    DAMAGED,
    INCOMPLETE,
    OUTDATED,
    BackupName,
)
from tf_syncdist.checkpoints.backup_roster import Roster
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.directory_history import DirectoryHistory
from tf_syncdist.cluster import result_list
from tf_syncdist.errors import BackupError

# Limits the size of a worker's report, and so how far back a training can fall.
_MAX_OFFERED = 16
_MAX_ERROR_CHARACTERS = 1000

_VALID, _DAMAGED, _INCOMPLETE, _INACCESSIBLE = "valid", "damaged", "incomplete", "inaccessible"
# A verdict, a text, and for a valid file its bytes and its checkpoint.
_Read = tuple[str, str, bytes | None, Checkpoint | None]


class Team(Protocol):
    """The workers that save checkpoints together; see `CheckpointTeam`."""

    size: int

    def all_gather(self, value: Any) -> dict[int, Any]: ...

    def broadcast(self, value: Any) -> Any: ...


class FoundBackup(NamedTuple):
    """A valid checkpoint; `place` is its path and, if that matters, the worker that holds it."""

    name: BackupName
    place: str
    checkpoint: Checkpoint


def accepts_outdated() -> bool:
    """Returns whether the user has set `ACCEPT_VARIABLE`."""
    text = os.environ.get(ACCEPT_VARIABLE, "")
    if text not in ("", "0", "1"):
        raise ValueError(
            f"{ACCEPT_VARIABLE} must be 0 or 1. Received: {ACCEPT_VARIABLE}={text!r}. Correct or "
            "unset the variable."
        )
    return text == "1"


def _lost_error(worker: int) -> BackupError:
    return BackupError(
        f"Worker {worker} was lost while it looked for backups, so the job cannot tell "
        "whether to resume. Start the job again."
    )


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
        follows_outdated: See `MatchContext`.

    Attributes:
        call: The call as the first worker describes it.
        match: The trainings of that call.
        of_other_calls: The newest checkpoint and the owner of each training of another call.
        set_aside: The trainings that are outdated or set aside on any host.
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
        follows_outdated: bool,
    ) -> None:
        self.call, self.match = call, BackupMatch()
        self.set_aside: set[int] = set()
        self.of_other_calls: dict[int, tuple[BackupName, BackupOwner]] = {}
        self._history, self._follows_outdated = history, follows_outdated
        self._accepts = accepts_outdated()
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
                is inaccessible, if all checkpoints are damaged, or if one is of another experiment.
            SeedRestart: If the launcher must start the script again with the backup's seed.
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
            raise _lost_error(lost[0])
        return found

    def _match(self, reports: dict[int, Any], names: list[BackupName]) -> Sequence[int]:
        """Returns the trainings of this call; `names` are those of all hosts, newest first."""
        if not reports:
            return []
        closed, opened, aside, outdated, pending = (
            {training for report in reports.values() for training in report[key]}
            for key in ("closed", "opened", "aside", "outdated", "pending")
        )
        accepts = all(report["accepts"] for report in reports.values())
        described = (pair for report in reports.values() for pair in report["owners"])
        known = {t: BackupOwner.parse(of) for (_, t), of in sorted(described, key=lambda p: p[0])}
        call = self.call = BackupOwner.parse(reports[min(reports)]["call"])
        of_run = backup_matching.trainings_of_run(call, known)
        # A training that has ended with NaN has no result, and stays aside.
        aside -= pending | {training for training in of_run if known[training].is_closed}
        left_out = closed if accepts else closed | aside
        newest: dict[int, BackupName] = {}
        for name in names:
            if name.training not in left_out:
                newest.setdefault(name.training, name)
        self._check_not_adopted(call)
        follows_outdated = any(report["follows_outdated"] for report in reports.values())
        context = MatchContext(opened, aside | outdated, follows_outdated, accepts, of_run)
        stored = {training: known.get(training) for training in newest}
        found = self.match = backup_matching.match(call, stored, context)
        earlier = {t: owner for t, owner in stored.items() if owner and t not in opened}
        seed = seed_restart.needed_seed(call, earlier, found, context.set_aside)
        if seed and all(report["can_restart"] for report in reports.values()):
            raise seed_restart.request(seed)
        if found.conflicting:
            training = found.conflicting[0]
            place = self._directory.place(newest[training])
            raise BackupError(
                resume_messages.other_experiment(found, known[training], call, place, seed)
            )
        for training in known.keys() & set(found.own) - opened:
            if (statements := known[training].identity.statements) != call.identity.statements:
                self._history.adopted[statements] = training
        for training in newest.keys() & known.keys() - set(found.own):
            self.of_other_calls[training] = (newest[training], known[training])
        self.set_aside = (aside | outdated | set(found.outdated)) - set(found.own)
        if self._worker == min(reports):
            self._explain(found, newest, () if accepts else aside, seed)
        self._history.unclear.update(found.unclear)
        self._history.unclear.difference_update(found.own)
        self._mark(aside, known)
        return found.own

    def _mark(self, aside: Collection[int], known: dict[int, BackupOwner]) -> None:
        """Marks this host's copies of the trainings in `set_aside`, and records their sizes."""
        history, files = self._history, self.files if self.can_write else []
        marked = {name.training for name in backup_names.marked(files, ASIDE, OUTDATED)}
        sizes, history.set_aside = history.set_aside, {}
        by_training: dict[int, list[BackupName]] = collections.defaultdict(list)
        for name in backup_names.checkpoints_in(files):
            by_training[name.training].append(name)
        for training in self.set_aside & by_training.keys():
            names, owner = by_training[training], known.get(training)
            # Without a marker, the next job merely finds the training outdated again.
            with contextlib.suppress(OSError):
                size = sizes.get(names[-1]) or sum(map(self._directory.size, names))
                history.set_aside[names[-1]] = size
                if training in marked:
                    continue
                if training in aside or owner is None or not owner.fingerprint.is_known:
                    self._directory.set_aside(names[-1])
                else:
                    self._directory.mark_outdated(names[-1], state_tree.to_bytes(owner))

    def _check_not_adopted(self, call: BackupOwner) -> None:
        if self._history.adopted.get(call.identity.statements) in self._history.closed:
            raise BackupError(
                "An earlier `fit` call has resumed and completed this call's backup in "
                f"{self._directory.path}, so this call would repeat the training. If it retries "
                "the earlier call, make it only after an exception, and run the script again. "
                "Otherwise give each call a new directory."
            )

    def _explain(
        self, found: BackupMatch, newest: dict[int, BackupName], aside: Collection[int], seed: str
    ) -> None:
        directory, history = self._directory, self._history
        if unclear := [newest[t] for t in found.unclear if t not in history.unclear]:
            self._warn(
                f"it is unclear whether {directory.place(max(unclear))} belongs to this "
                "`fit` call, so the call starts from the beginning and keeps that backup. If a "
                "later call resumes from it, this is harmless. Otherwise give each call its own "
                "directory"
            )
        if found.outdated:
            place = directory.place(newest[found.outdated[0]])
            self._warn(resume_messages.outdated(found, place, seed))
        elif aside and not (found.own or history.has_named_set_aside):
            self._warn(resume_messages.set_aside(len(aside), directory.path))
        history.has_named_set_aside |= bool(found.outdated or aside)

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
        aside = {name.training for name in backup_names.marked(self.files, ASIDE)}
        # A worker that the launcher has restarted may have set these aside as it exited.
        pending = aside and aside & result_list.trainings()
        may_restart = self.call.fingerprint.run.may_be_restart
        left_out = closed if self._accepts or may_restart else closed | (aside - pending)
        candidates = (names for training, names in by_training.items() if training not in left_out)
        return {
            "error": "",
            "names": [str(name) for names in by_training.values() for name in names],
            "owners": [*filter(None, map(self._find_owner, candidates))],
            "opened": sorted(by_training.keys() & self._history.opened),
            "closed": sorted(closed),
            "aside": sorted(aside),
            "pending": sorted(pending),
            "outdated": [name.training for name in backup_names.marked(self.files, OUTDATED)],
            "call": self.call,
            "follows_outdated": self._follows_outdated,
            "accepts": self._accepts,
            "can_restart": seed_restart.is_possible(),
        }

    def _find_owner(self, names: list[BackupName]) -> tuple[BackupName, BackupOwner] | None:
        """Returns the first readable checkpoint of a training with its owner, if it names one."""
        for name in names:
            if name not in self._history.owners and f"{name}{OUTDATED}" in self.files:
                # If the marker is damaged, the checkpoint itself has the same information.
                with contextlib.suppress(Exception):
                    stored = state_tree.from_bytes(self._directory.read(f"{name}{OUTDATED}"))
                    self._history.owners[name] = BackupOwner.parse(
                        migration.converted_owner(stored)
                    )
            if name not in self._history.owners:
                self._reads = {n: read for n, read in self._reads.items() if read[0] != _VALID}
                *_, checkpoint = self._reads[name] = self._read(name)
                if checkpoint is None:
                    continue
                if checkpoint.owner is None:
                    return None
                owner = BackupOwner.parse(checkpoint.owner)
                keeps_result = owner.fingerprint.is_known and owner.keeps_result
                if checkpoint.result is not None or (
                    keeps_result and checkpoint.epoch >= owner.epochs
                ):
                    owner = owner._replace(has_result=True, epochs=checkpoint.epoch)
                self._history.owners[name] = owner
            return name, self._history.owners[name]
        return None

    def _first_valid(self, candidates: list[tuple[BackupName, list[int]]]) -> FoundBackup | None:
        damage: list[tuple[int, BackupName, str]] = []
        for name, holders in candidates:
            inaccessible = ""
            for holder in holders:
                verdict, text, checkpoint = self._fetch(name, holder, holders)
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

    def _fetch(
        self, name: BackupName, holder: int, holders: Collection[int]
    ) -> tuple[str, str, Checkpoint | None]:
        """Gives all workers one copy of a checkpoint: a verdict, a text, and the checkpoint."""
        lost = _INACCESSIBLE, f"{name} cannot be read, because worker {holder} was lost", None
        message = data = checkpoint = None
        if holder == self._worker:
            read = self._reads.pop(name) if name in self._reads else self._read(name)
            verdict, text, data, checkpoint = read
            message = verdict, text, data and state_tree.checksum(data)
        if (received := self._team.broadcast(message)) is None:
            return lost
        verdict, text, checksum = received
        if verdict != _VALID:
            return verdict, text, None
        checkpoint = checkpoint or self._equal_copy(name, holders, checksum)
        # A worker that is catching up may read these results later, and then needs the data.
        if sum(self._team.all_gather(checkpoint is not None).values()) == self._team.size:
            return verdict, text, checkpoint
        if (data := self._team.broadcast(data)) is None:
            return lost
        return verdict, text, checkpoint or Checkpoint.from_bytes(data)

    def _equal_copy(
        self, name: BackupName, holders: Collection[int], checksum: int
    ) -> Checkpoint | None:
        """Returns the checkpoint in this worker's directory, if it has that checksum."""
        own = self._roster.get(self._worker)
        if own is None or all(self._roster[holder].location != own.location for holder in holders):
            return None
        if name in self._reads:
            _, _, data, checkpoint = self._reads[name]
        else:
            try:
                data = self._directory.read(name)
                checkpoint = Checkpoint.from_bytes(data)
            except OSError, ValueError:
                # The holder's copy is valid, so this worker can receive that.
                return None
        return checkpoint if data and state_tree.checksum(data) == checksum else None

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
