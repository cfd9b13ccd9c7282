"""Decides which of the trainings in a directory belongs to a `fit` call. No I/O.

The number of a call cannot decide that, because a script may skip its finished folds when it
resumes. So each checkpoint describes the call that wrote it.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple


class CallIdentity(NamedTuple):
    """Hashes that describe a `fit` call, and are the same in every run of a script.

    Attributes:
        statements: The statements that lead to the call.
        loops: The variables of the loops around them, such as the number of a fold.
        model: The layers, the optimizer and the loss.
        data: The training input and the batch size.
        epochs: The number of epochs.
        progress: The first epoch, the learning rates and the optimizer's steps before the call.
    """

    statements: int = 0
    loops: int = 0
    model: int = 0
    data: int = 0
    epochs: int = 0
    progress: int = 0


class BackupOwner(NamedTuple):
    """The call that writes a training's checkpoints.

    Attributes:
        identity: Describes it.
        number: How many calls with this directory the script had closed before.
        is_closed: Whether it has completed, and its result only awaits the end of the script.
    """

    identity: CallIdentity
    number: int
    is_closed: bool = False

    @classmethod
    def parse(cls, stored: tuple) -> "BackupOwner":
        identity, *rest = stored
        return cls(CallIdentity(*identity), *rest)


class BackupMatch(NamedTuple):
    """The result of `match`.

    Attributes:
        own: The trainings from whose newest checkpoint the call resumes.
        unclear: Those that might belong to it. The job must not use or delete them.
        outdated: The results that this call had with another model, input or number of epochs.
    """

    own: list[int]
    unclear: list[int]
    outdated: list[int]


def match(
    call: BackupOwner, stored: Mapping[int, BackupOwner | None], opened: Collection[int] = ()
) -> BackupMatch:
    """Finds the trainings of `call`.

    Args:
        call: The call that is starting.
        stored: The owner of each training that no earlier call of this run has closed; `None` if
            an earlier release wrote it, or if it cannot be read.
        opened: The trainings that earlier calls of this run have started or resumed.
    """
    known = {training: owner for training, owner in stored.items() if owner is not None}
    unknown = [training for training in stored if training not in known]
    # These belong to pruned or failed trials of a search, for example.
    known = {
        t: of
        for t, of in known.items()
        if not (t in opened and _is_other_task(of.identity, call.identity))
    }
    unfinished = [training for training, owner in known.items() if not owner.is_closed]
    here = [t for t, owner in known.items() if _is_same_place(owner.identity, call.identity)]
    found = [t for t in here if known[t].identity == call.identity]
    # An unseeded split or more epochs do not prevent resuming, but a result must match exactly.
    found = found or [
        t for t in here if t in unfinished and known[t].identity.model == call.identity.model
    ]
    if len({known[training].number for training in found}) > 1:
        return BackupMatch([], found, [])
    # A directory with the checkpoints of a single call serves even a script that has changed.
    if not found and all(t in unfinished and known[t].number == call.number for t in known):
        found = [t for t in known if not _is_other_iteration(known[t].identity, call.identity)]
    found = found or unknown
    if found:
        return BackupMatch(found, [], [])
    outdated = [training for training in here if training not in unfinished]
    return BackupMatch([], [] if outdated else unfinished, outdated)


def _is_same_place(first: CallIdentity, second: CallIdentity) -> bool:
    return (first.statements, first.loops) == (second.statements, second.loops)


def _is_other_iteration(stored: CallIdentity, call: CallIdentity) -> bool:
    return stored.loops != call.loops and _is_other_task(stored, call)


def _is_other_task(stored: CallIdentity, call: CallIdentity) -> bool:
    """Tells another fold or trial from a loop that retries, or that raises `epochs` each time."""
    is_same_code = (stored.statements, stored.epochs) == (call.statements, call.epochs)
    return is_same_code and (stored.model, stored.data) != (call.model, call.data)
