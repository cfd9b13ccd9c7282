"""One worker's part in storing a job's checkpoints, from the search at the start to the cleanup.

A job starts from scratch only if it has established that there is no checkpoint
(`backup_search.py`), and deletes only checkpoints of its own training (`backup_names.surplus`).
If it runs out of space, it also deletes those that have been set aside.
"""

import contextlib
import errno
import hashlib
import os
import secrets
from collections.abc import Callable
from typing import Any

from tf_syncdist.checkpoints import backup_names, backup_roster, result_cleanup
from tf_syncdist.checkpoints.backup_directory import BackupDirectory, new_training
from tf_syncdist.checkpoints.backup_matching import (
    BackupMatch,
    BackupOwner,
    CallIdentity,
)
from tf_syncdist.checkpoints.backup_names import BackupName
from tf_syncdist.checkpoints.backup_roster import Roster, RosterEntry, SavePlan
from tf_syncdist.checkpoints.backup_search import BackupSearch, FoundBackup, Team
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.directory_history import DirectoryHistory
from tf_syncdist.checkpoints.seed_restart import SeedRestart
from tf_syncdist.checkpoints.storage import locations
from tf_syncdist.errors import BackupError

# The file of `keras.callbacks.BackupAndRestore`.
_KERAS_BACKUP = "latest.weights.h5"


class TeamOfOne:
    """The `Team` of a worker that saves checkpoints by itself."""

    size = 1

    def __init__(self, worker: int) -> None:
        self._worker = worker

    def all_gather(self, value: Any) -> dict[int, Any]:
        return {self._worker: value}

    def broadcast(self, value: Any) -> Any:
        return value


class JobBackups:
    """Stores the checkpoints of one training. Its methods are listed in the order of their use.

    Args:
        directory: This worker's directory.
        worker: This worker's index.
        host: The same for all workers on this worker's host.
        warn: Called with a message for the user.
        call: Describes the `fit` call; its number is set here.
        history: What this process knows of the directory from earlier calls.

    Attributes:
        owner: What the checkpoints record of that call.
        match: How the backups in the directory relate to it.
        other_results: The valid results of other calls, which a resumed script may skip.
        is_retry: Whether the call continues a training of an earlier call of this process.
        saved: The path of the checkpoint that this worker has last restored or written, or "".
    """

    def __init__(
        self,
        directory: BackupDirectory,
        worker: int,
        host: str,
        warn: Callable[[str], None],
        call: BackupOwner | None = None,
        history: DirectoryHistory | None = None,
    ) -> None:
        self._history = history or DirectoryHistory()
        call = call or BackupOwner(CallIdentity())
        self.owner, self.match = call._replace(number=len(self._history.closed)), BackupMatch()
        self.other_results: list[BackupName] = []
        self._of_other_calls = set(self._history.closed)
        self.saved, self.is_retry = "", False
        self._directory, self._worker, self._warn = directory, worker, warn
        path = directory.path
        location = path if locations.is_url(path) else f"{host} {os.path.abspath(path)}"
        digest = hashlib.blake2b(os.fsencode(location), digest_size=7).digest()
        self._entry = RosterEntry(1 + secrets.randbits(62), int.from_bytes(digest, "little"))
        self._roster: Roster = {worker: self._entry}
        self._has_claim = self._has_written = False
        # Whether the job knows this directory's checkpoints. It does not if the host joined late.
        self._is_searched = False
        # Its checkpoints when this worker joined; later ones are the job's own. `None` if unknown.
        self._found_on_joining: list[BackupName] | None = None
        # The newest checkpoint that the source of a state transfer knew.
        self._inherited: BackupName | None = None
        # The restored checkpoint, if only other hosts have it.
        self._missing: BackupName | None = None
        # The checkpoints in this worker's directory, if it is read-only.
        self._undeletable: list[BackupName] = []
        # For `RosterEntry.follows`. The thread that calls `save` sets it.
        self._follows = 0
        self._reported: set[BackupName] = set()
        # The checkpoint of an unknown writer that the previous `save` has found.
        self._unexpected: BackupName | None = None
        self._has_noticed_other_job = False

    def start(
        self, team: Team, follows_outdated: bool = False, is_catching_up: bool = False
    ) -> FoundBackup | None:
        """Returns the checkpoint to resume from, if there is one. All of `team` must call it.

        Args:
            team: The workers.
            follows_outdated: See `MatchContext`.
            is_catching_up: See `RosterEntry`.

        Raises:
            BackupError: On all workers; see `BackupSearch.run`.
        """
        # If the job starts from scratch, it adopts the first worker's proposal.
        self._entry = self._entry._replace(training=new_training(), is_catching_up=is_catching_up)
        self._history.wait_for_write()
        # This also waits until the previous `fit` has cleaned up on all workers.
        roster = backup_roster.awaited(self._gather_roster(team))
        search = BackupSearch(
            self._directory,
            team,
            roster,
            self._worker,
            self._warn,
            self.owner,
            self._history,
            follows_outdated,
        )
        try:
            found = search.run()
        except BackupError, SeedRestart:
            if search.files:
                self._directory.release(self._entry.token)
            raise
        # Whichever worker writes a checkpoint, the next run compares it with the first worker.
        self.owner = self.owner._replace(fingerprint=search.call.fingerprint)
        self.match = search.match
        self._of_other_calls.update(search.of_other_calls, search.set_aside)
        self.other_results = [
            name
            for name, owner in search.of_other_calls.values()
            if owner.is_closed and name.training not in search.set_aside
        ]
        training = roster[min(roster)].training if found is None else found.name.training
        self.is_retry = training in self._history.opened
        self._history.opened.add(training)
        self._directory.latest = BackupName(search.highest_number, training)
        self._is_searched = any(e.location == self._entry.location for e in roster.values())
        if not self._is_searched:
            self.join_late()
        self._entry = self._entry._replace(can_write=search.can_write)
        self.saved = "" if found is None else found.place
        if found is None and _KERAS_BACKUP in search.files:
            self._warn(
                f"{self._directory.place(_KERAS_BACKUP)} is a backup of Keras' own callback, which "
                "this one keeps but does not restore. To continue from it, call `load_weights` "
                "and pass `initial_epoch`"
            )
        if not search.can_write:
            self._undeletable = backup_names.checkpoints_in(search.files)
        if search.files and search.can_write:
            self._has_claim = True
            self._directory.tidy(search.files, [entry.token for entry in roster.values()])
            for name in search.incomplete:
                self._directory.discard_incomplete(name)
            self._reported.update(search.incomplete)
            self._directory.take_back(training, search.files)
            self._warn_of_other_trainings(search.files)
            if found is not None and str(found.name) not in search.files:
                self._missing = found.name
            if not self.has_other_writers:
                self.close()
        return found

    def join_late(self) -> None:
        """Notes the checkpoints that the job may not know, because it has not searched here."""
        self._history.wait_for_write()
        with contextlib.suppress(OSError):
            files = self._directory.files()
            self._found_on_joining = backup_names.checkpoints_in(files)
            # Only an earlier process of this worker can have written those.
            self._directory.discard_partials(files, lambda _, worker: worker == self._worker)

    def inherit(self, number: int, training: int) -> None:
        """Adopts a peer's `newest_name`, so that a training outlives the workers that began it."""
        self._inherited = BackupName(number, training)

    @property
    def newest_name(self) -> BackupName | None:
        """The newest checkpoint that the job has named, as far as this worker knows."""
        own, inherited = self._directory.latest, self._inherited
        return own if inherited is None or (own and own.supersedes(inherited)) else inherited

    def list_checkpoints(self) -> list[BackupName]:
        """For a worker that takes no part in `start`. Raises a `BackupError` during an outage."""
        try:
            return backup_names.checkpoints_in(self._directory.files())
        except OSError as error:
            raise BackupError(
                f"Cannot list the backups in {self._directory.path}: {error}. Training has not "
                "started, because it might have to resume. Start the job again when the directory "
                "is accessible."
            ) from error

    @property
    def lacks_restored(self) -> bool:
        return self._missing is not None

    def copy_restored(self, checkpoint: Checkpoint) -> str:
        """Writes the checkpoint that another host has supplied, so that it survives that host."""
        self._has_written = True
        return self._directory.save(checkpoint, self._missing)

    def plan(self, team: Team, is_signaled: bool = False) -> SavePlan:
        """Agrees on the name and the writers of a checkpoint. All of `team` must call it."""
        self._entry = self._entry._replace(follows=self._follows, is_signaled=is_signaled)
        if (latest := self.newest_name) is not None:
            self._entry = self._entry._replace(number=latest.number, training=latest.training)
        common = self._gather_roster(team)
        name = backup_roster.next_name(common) or backup_roster.next_name(self._roster)
        if name is not None:
            self._directory.latest = name
        return SavePlan(
            name,
            backup_roster.writers(common),
            self._worker in backup_roster.writers(self._roster),
            backup_roster.earlier_writers(self._roster, self._worker),
            any(entry.is_signaled for entry in self._roster.values()),
        )

    def plan_alone(self, is_named: bool, has_earlier: bool) -> SavePlan | None:
        """Plans the checkpoint of a worker that has lost its job; `None` if it must not write.

        The other workers may be giving up too, or may have continued without this one.

        Args:
            is_named: Whether it takes the place of the newest checkpoint that the job has named.
            has_earlier: Whether the job has written one. If all are gone, the job has succeeded.
        """
        if (newest := self.newest_name) is None:
            return None
        name, files = newest if is_named else newest.successor, self._directory.files()
        found = backup_names.checkpoints_in(files)
        partials = backup_names.partials_in(files)
        planned = backup_roster.writers(self._roster)
        taken = found + [other for _, other, worker in partials if worker not in planned]
        trainings = {other.training for other in found} | {p[1].training for p in partials}
        if any(other.supersedes(name) for other in taken):
            return None
        if has_earlier and name.training not in trainings:
            return None
        self._directory.latest = name
        return SavePlan(name, [], True, set(), False)

    def _gather_roster(self, team: Team) -> Roster:
        """Returns the roster that all workers have; `_roster` has this one even if it is late."""
        rows = team.all_gather(self._entry)
        common = {worker: RosterEntry(*own) for worker, own in rows.items()}
        self._roster = {self._worker: self._entry} | common
        return common

    def save(self, checkpoint: Checkpoint, plan: SavePlan) -> str:
        """Writes a checkpoint and returns its path; "" if another worker writes to this directory.

        Raises:
            OSError: If the checkpoint was not written.
        """
        files = self._directory.files()
        claims = backup_names.claims_in(files)
        if shared_with := claims & plan.earlier_writers:
            self._follows = min(shared_with)
            return ""
        if self.has_other_writers and self._entry.token not in claims:
            self._has_claim = True
            self._directory.claim(self._entry.token)
        if not self._is_searched and plan.name is not None:
            self._spare_newer(files, plan.name)
        self._warn_of_other_job(files, plan)
        self._has_written = self._is_searched = True
        self.saved = self._save_making_room(checkpoint, plan, files)
        self._warn_of_other_trainings(files)
        return self.saved

    def _save_making_room(self, checkpoint: Checkpoint, plan: SavePlan, files: list[str]) -> str:
        # A worker that was cut off from the job may have used the name for an earlier step.
        replaces = plan.writers[:1] == [self._worker]
        while True:
            try:
                return self._directory.save(checkpoint, plan.name, files, replaces)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not self._history.set_aside:
                    raise
            # Deleting changes `latest`, so it needs another object.
            directory = BackupDirectory(self._directory.location, 1, self._warn)
            self._history.delete_oldest_set_aside(directory, self._warn)

    @property
    def has_other_writers(self) -> bool:
        return len(backup_roster.writers(self._roster)) > 1

    @property
    def is_writer(self) -> bool:
        """Whether this worker wrote, or would have written, the latest checkpoint."""
        has_own_directory = (
            self._worker in backup_roster.writers(self._roster) and not self._follows
        )
        return has_own_directory or bool(self._undeletable)

    def _spare_newer(self, files: list[str], current: BackupName) -> None:
        """Keeps the checkpoints from which the job would have resumed, had it known of them."""
        found = backup_names.checkpoints_in(files)
        if self._found_on_joining is not None:
            # While this worker catches up, its peers may write later checkpoints to the directory.
            found = [name for name in found if name in self._found_on_joining]
        newer = [name for name in found if name != current and name.supersedes(current)]
        for name in newer:
            self._directory.spare(name)
        if newer:
            self._warn(
                f"{self._directory.place(newer[-1])} is newer than the job's state, but worker "
                f"{self._worker} joined after the job had started, so this job only keeps it. To "
                "resume from it, restart the job with that worker"
            )

    def _warn_of_other_job(self, files: list[str], plan: SavePlan) -> None:
        """Notices a job on other hosts that continues the same training in this directory."""
        latest = self._directory.latest
        if latest is None or plan.writers[:1] != [self._worker]:
            return
        own = [n for n in backup_names.checkpoints_in(files) if n.training == latest.training]
        # A lower worker that is late may write the planned checkpoint too.
        found = [n for n in own if n > latest or (n == plan.name and not self._worker)]
        previous, self._unexpected = self._unexpected, max(found, default=None)
        # A single such file may stem from an earlier run, or from a peer during an outage.
        if previous and found and found[-1] > previous and not self._has_noticed_other_job:
            self._has_noticed_other_job = True
            self._warn(
                f"another job is using the backup directory {self._directory.path}, and has "
                f"written {found[-1]}. The jobs delete each other's backups, so stop one of them"
            )

    def _warn_of_other_trainings(self, files: list[str]) -> None:
        latest = self._directory.latest
        assert latest is not None
        known = {latest.training, *self._of_other_calls}
        others = {name for name in backup_names.checkpoints_in(files) if name.training not in known}
        if new := others - self._reported:
            self._reported |= new
            self._warn(
                f"{self._directory.place(max(new))} is a backup of another training, so this job "
                "keeps it. A restarted job resumes from the backup with the highest number"
            )

    def set_aside(self) -> str:
        """Ends this training without deleting its newest checkpoint; returns that file, or ""."""
        directory = self._directory
        if directory.latest is None:
            return ""
        self._history.closed.add(directory.latest.training)
        self.delete_lost_claims()
        if not self.is_writer:
            return ""
        name = result_cleanup.set_aside(directory, directory.latest, self._warn)
        return "" if name is None else directory.place(name)

    def delete_lost_claims(self) -> None:
        """Deletes the claims of the workers that took no part in the last checkpoint."""
        if self._has_written:
            self._directory.release_all_except([entry.token for entry in self._roster.values()])

    def clear(self) -> None:
        """Deletes the checkpoints of this training, and warns about any that remain."""
        if self._directory.latest is None:
            # This worker has taken part in no checkpoint.
            return
        if self._undeletable:
            self._warn_of_failed_cleanup("the directory is not writable")
        is_writer = self._worker in backup_roster.writers(self._roster)
        if (is_writer and self._entry.can_write) or self._has_written:
            self._clear_directory(is_writer)
        elif not self._has_claim:
            return
        self.close()
        self._directory.delete_if_empty()

    def _clear_directory(self, is_writer: bool) -> None:
        directory = self._directory
        earlier = backup_roster.earlier_writers(self._roster, self._worker)
        try:
            files = directory.files()
            # A worker that has stood in for a straggler may finish its write after that one's
            # cleanup. It deletes the checkpoints too, but no file that is still being written.
            is_first = is_writer and not earlier & backup_names.claims_in(files)
            remaining = directory.clear(files, with_leftovers=is_first)
        except OSError as error:
            self._warn_of_failed_cleanup(str(error))
            return
        remaining = [name for name in remaining if name.training not in self._of_other_calls]
        if remaining and is_first:
            self._warn(
                f"training is complete, but {directory.place(remaining[-1])} is kept, because "
                "this job has neither restored nor written it. Delete it, or the next run will try "
                "to resume from it"
            )

    def _warn_of_failed_cleanup(self, reason: str) -> None:
        self._warn(
            f"training is complete, but its backups in {self._directory.path} could not be "
            f"deleted: {reason}. Delete them, or the next run will resume from them"
        )

    def close(self) -> None:
        """Deletes this worker's claim."""
        if self._has_claim:
            self._has_claim = False
            self._directory.release(self._entry.token)
