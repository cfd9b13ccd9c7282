"""Decides which workers write a checkpoint, and from which file a job resumes. No I/O.

Each distinct directory gets a copy of every checkpoint, from the first worker that uses it. So a
job without a shared file system survives the loss of any host, and a job with one writes once.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from tf_syncdist.checkpoints.backup_names import BackupName

UNKNOWN = -1


class RosterEntry(NamedTuple):
    """What a worker tells the others before each checkpoint.

    Attributes:
        token: Identifies the worker's process in this `fit`, and names its claim.
        location: A hash of the directory's URL, or of its host and path. Workers with different
            locations may still share the directory, through a network file system.
        can_write: False if the worker's trial write has failed.
        follows: The token of an earlier worker whose claim is in this worker's directory, or 0.
        number: Of the newest checkpoint that the job has named.
        training: Of that checkpoint; `UNKNOWN` to a worker that has just joined.
        is_signaled: Whether the worker has received SIGTERM.
        is_catching_up: Whether it lacks the training state, so that collectives do not await it.
    """

    token: int
    location: int
    can_write: int = True
    follows: int = 0
    number: int = UNKNOWN
    training: int = UNKNOWN
    is_signaled: int = False
    is_catching_up: int = False


Roster = Mapping[int, RosterEntry]
"""By worker index, the workers that take part."""


class SavePlan(NamedTuple):
    """How one checkpoint is written.

    Attributes:
        name: Its name; `None` if the directory chooses one.
        writers: The workers that write it, as all workers see them.
        is_writer: Whether this worker does. A straggler may, although the others do not know.
        earlier_writers: This worker skips the write if it finds the claim of one of these tokens.
        is_for_signal: Whether any worker has received SIGTERM.
    """

    name: BackupName | None
    writers: list[int]
    is_writer: bool
    earlier_writers: set[int]
    is_for_signal: bool


def awaited(roster: Roster) -> Roster:
    """Returns the workers that can search for checkpoints, because the others wait for them."""
    return {worker: entry for worker, entry in roster.items() if not entry.is_catching_up} or roster


def writers(roster: Roster) -> list[int]:
    """Returns the workers that write, unless they find the claim of an earlier one."""
    able = {worker: entry for worker, entry in roster.items() if entry.can_write} or roster
    first_at: dict[int, int] = {}
    for worker in sorted(able):
        first_at.setdefault(able[worker].location, worker)
    tokens = {able[worker].token for worker in first_at.values()}
    return [worker for worker in first_at.values() if able[worker].follows not in tokens]


def earlier_writers(roster: Roster, worker: int) -> set[int]:
    """Returns the tokens of the writers to which a worker leaves a directory that they share."""
    return {roster[other].token for other in writers(roster) if other < worker}


def next_name(roster: Roster) -> BackupName | None:
    """Returns the name of the next checkpoint; `None` if no worker knows the previous one."""
    known = [roster[worker] for worker in sorted(roster) if roster[worker].training != UNKNOWN]
    if not known:
        return None
    return BackupName(max(entry.number for entry in known), known[0].training).successor


def resume_order(held: Mapping[int, Collection[BackupName]]) -> list[tuple[BackupName, list[int]]]:
    """Returns each checkpoint with the workers that hold a copy, newest first."""
    names = sorted({name for own in held.values() for name in own}, reverse=True)
    return [(name, [worker for worker in sorted(held) if name in held[worker]]) for name in names]
