"""Decides which of the trainings in a directory belongs to a `fit` call. No I/O.

The number of a call cannot decide that, because a script may skip its finished folds when it
resumes. So each checkpoint describes the call that wrote it: a `CallIdentity` locates the call in
the script, and a `RunFingerprint` shows whether the checkpoint is still valid for it. An
unfinished training needs only the same `Experiment`, or the same `RunId`.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.checkpoints.experiment import LAYERS, OPTIMIZER
from tf_syncdist.checkpoints.run_fingerprint import (
    COMMAND_LINE,
    DATA,
    EARLIER_CALL,
    EPOCHS,
    UNKNOWN_FINGERPRINT,
    VALIDATION_DATA,
    RunFingerprint,
)

ACCEPT_VARIABLE = "TF_SYNCDIST_ACCEPT_BACKUPS"
"""Environment variable that lets a job use backups that are outdated or set aside."""


class CallIdentity(NamedTuple):
    """Hashes that tell the `fit` calls of a script apart, and are cheap to compute.

    Attributes:
        statements: The statements that lead to the call.
        loops: The variables of the loops around them, such as the number of a fold.
        model: The layers, the optimizer and the loss.
        data: A sample of the training input, and the batch size.
        epochs: The number of epochs.
        progress: The first epoch, the learning rates and the optimizer's steps before the call.
    """

    statements: int = 0
    loops: int = 0
    model: int = 0
    data: int = 0
    epochs: int = 0
    progress: int = 0


_IDENTITY_PHRASES = (
    "the script",
    "a loop variable",
    "the model's settings",
    DATA,
    EPOCHS,
    "the optimizer's state",
)


class BackupOwner(NamedTuple):
    """The call that writes a training's checkpoints.

    Attributes:
        identity: Locates it.
        number: How many calls with this directory the script had closed before.
        is_closed: Whether it has completed, and its result only awaits the end of the script.
        fingerprint: Its inputs.
        epochs: The epochs that it asks for, or that its result covers.
        has_result: Whether it has completed, even if a later call may continue the training.
        keeps_result: Whether a later run can restore its result.
    """

    identity: CallIdentity
    number: int = 0
    is_closed: bool = False
    fingerprint: RunFingerprint = UNKNOWN_FINGERPRINT
    epochs: int = 0
    has_result: bool = False
    keeps_result: bool = True

    @classmethod
    def parse(cls, stored: Sequence) -> BackupOwner:
        owner = cls(CallIdentity(*stored[0]), *stored[1:])
        return owner._replace(fingerprint=RunFingerprint.parse(owner.fingerprint))

    def has_variables_of(self, other: BackupOwner) -> bool:
        """Returns whether the layers and the optimizers are known to be equal, apart from names."""
        own, theirs = self.fingerprint.experiment, other.fingerprint.experiment
        return bool(own and theirs and {LAYERS, OPTIMIZER}.isdisjoint(own.changes(theirs)))


class MatchContext(NamedTuple):
    """What the job knows besides the owners.

    Attributes:
        opened: The trainings that earlier calls of this run have started or resumed.
        set_aside: The trainings that have been found outdated before.
        follows_outdated: Whether an earlier call of this run has found its backup outdated.
        accepts: Whether the user has set `ACCEPT_VARIABLE`.
        of_run: See `trainings_of_run`.
    """

    opened: Collection[int] = ()
    set_aside: Collection[int] = ()
    follows_outdated: bool = False
    accepts: bool = False
    of_run: Collection[int] = ()


class BackupMatch(NamedTuple):
    """The result of `match`.

    Attributes:
        own: The trainings from whose newest checkpoint the call resumes.
        unclear: Those that might belong to it. The job must not use or delete them.
        outdated: Those that belong to this call or this script as they were before a change.
        conflicting: Those of another experiment, which keep the call from training.
        changes: What has changed since the trainings in the first of those lists that has any.
        edits: Those changes since the `own` trainings that can affect the steps.
        is_of_run: Whether an earlier start of this run has written or used those trainings.
    """

    own: Sequence[int] = ()
    unclear: Sequence[int] = ()
    outdated: Sequence[int] = ()
    conflicting: Sequence[int] = ()
    changes: Sequence[str] = ()
    edits: Sequence[str] = ()
    is_of_run: bool = False


def trainings_of_run(call: BackupOwner, stored: Mapping[int, BackupOwner]) -> set[int]:
    """Returns the trainings that earlier starts of the call's run have written or built on."""
    prints = {t: owner.fingerprint for t, owner in stored.items()}
    written = {t for t, one in prints.items() if call.fingerprint.run.restarts(one.run)}
    # The run may have restored a result from a run with another ID, or with none.
    restored = {token for training in written for token in prints[training].earlier_calls}
    restored -= {prints[training].token for training in written}
    return written | {
        t for t, one in prints.items() if stored[t].is_closed and one.token in restored
    }


def match(
    call: BackupOwner,
    stored: Mapping[int, BackupOwner | None],
    context: MatchContext = MatchContext(),  # noqa: B008 - it is immutable
) -> BackupMatch:
    """Finds the trainings of `call`.

    Args:
        call: The call that is starting.
        stored: The owner of each training that no earlier call of this run has closed, newest
            first; `None` if it is unknown, or cannot be read.
        context: What else the job knows.
    """
    unknown = [training for training, owner in stored.items() if owner is None]
    stored = {t: owner and _with_known_data(owner, call) for t, owner in stored.items()}
    known = {
        training: owner
        for training, owner in stored.items()
        # This leaves out the pruned or failed trials of a search, for example.
        if owner is not None and not (training in context.opened and _is_other_task(owner, call))
    }
    changes = {
        training: _invalidating_changes(owner, call, training in context.opened, context)
        for training, owner in known.items()
    }
    valid = {training: owner for training, owner in known.items() if not changes[training]}
    own = _located(call, valid)
    if len({valid[training].number for training in own}) > 1:
        return BackupMatch(unclear=own)
    in_use = {t: owner for t, owner in known.items() if t not in context.set_aside}
    own = own or _restarted(call, known, changes, context)
    earlier = _before_edit(call, in_use, context)
    own = own or [t for t in earlier if _is_usable(known[t], call, changes[t])]
    if context.accepts and not any(known[t].has_result or t in context.opened for t in own):
        # The user may have stopped a run that had begun to train again.
        accepted = _closest(call, known) or [t for t in earlier if not known[t].is_closed][:1]
        own = accepted if not own or any(known[t].has_result for t in accepted) else own
    if own:
        is_retry = own[0] in context.opened
        found = changes[own[0]] or ([] if is_retry else _changed_identity(known[own[0]], call))
        edits = _edits(known[own[0]], call) if found else []
        return BackupMatch(own, changes=found, edits=edits, is_of_run=own[0] in context.of_run)
    for training in earlier:
        if conflicts := call.fingerprint.conflicts(known[training].fingerprint):
            # In each start, a search draws other trials, which must not stop it.
            if _changed_sources(known[training], call) or not call.fingerprint.is_in_loop:
                return BackupMatch(conflicting=[training], changes=conflicts)
    if unknown:
        return BackupMatch(unknown)
    result = _without_own(call, in_use, changes)
    return result._replace(is_of_run=any(t in context.of_run for t in result.outdated[:1]))


def _with_known_data(stored: BackupOwner, call: BackupOwner) -> BackupOwner:
    """Corrects `CallIdentity.data`, which depends on how Keras has shuffled a directory."""
    if not _has_same_outline(stored, call):
        return stored
    return stored._replace(identity=stored.identity._replace(data=call.identity.data))


def _has_same_outline(stored: BackupOwner, call: BackupOwner) -> bool:
    theirs, own = stored.fingerprint, call.fingerprint
    if theirs.data_outline and own.data_outline:
        return theirs.data_outline == own.data_outline
    return stored.identity.data == call.identity.data


def _has_same_settings(stored: BackupOwner, call: BackupOwner, changes: Sequence[str]) -> bool:
    """Returns whether the examples and hyperparameters seem unchanged, even if files have moved."""
    moved = {DATA, VALIDATION_DATA, *call.fingerprint.locations, *_changed_sources(stored, call)}
    return moved.issuperset(changes) and _has_same_outline(stored, call)


def _restarted(
    call: BackupOwner,
    known: Mapping[int, BackupOwner],
    changes: Mapping[int, Sequence[str]],
    context: MatchContext,
) -> list[int]:
    """Returns the newest training of this call from an earlier start of the same run."""
    if context.follows_outdated:
        return []
    usable = {}
    for training, owner in known.items():
        # If an earlier call has trained again with other inputs, this backup would undo that.
        if training not in context.of_run or EARLIER_CALL in changes[training]:
            continue
        # A script may skip folds or draw other trials, and a batch job may run several commands.
        is_other_command = (
            COMMAND_LINE in changes[training] and not call.fingerprint.run.is_explicit
        )
        is_one_of_many = call.fingerprint.is_in_loop or is_other_command
        if not is_one_of_many or _has_same_settings(owner, call, changes[training]):
            usable[training] = owner
    here = [t for t, owner in usable.items() if _is_same_place(owner, call)]
    if len({usable[training].number for training in here}) > 1:
        here = [training for training in here if usable[training].number == call.number]
    return (here or [t for t, owner in usable.items() if _is_moved_call(owner, call)])[:1]


def _is_moved_call(stored: BackupOwner, call: BackupOwner) -> bool:
    """Returns whether a training belongs to a call although another statement has written it."""
    if not _has_same_turn(stored, call):
        return False
    if not (stored.is_closed or stored.number) and stored.fingerprint.follows_result:
        # A later call may have continued this call's training, with `delete_checkpoint=False`.
        return True
    # Without an edit, the script has skipped the other statement.
    is_edited = any(name != COMMAND_LINE for name in _changed_sources(stored, call))
    one, other = stored.identity, call.identity
    is_alike = (one.model, one.progress) == (other.model, other.progress)
    return is_edited and is_alike and _has_same_outline(stored, call)


def _invalidating_changes(
    stored: BackupOwner, call: BackupOwner, is_opened: bool, context: MatchContext
) -> list[str]:
    """Returns why a training is not valid for a call; nothing if it is, or if that is unknown."""
    if is_opened and not _would_be_skipped(stored, call):
        # The script retries or continues a training of its own.
        return []
    theirs, own = stored.fingerprint, call.fingerprint
    found = []
    if theirs.is_known:
        found = own.changed_sources(theirs)
        # With `delete_checkpoint=False`, a later call may have continued this call's training.
        if stored.is_closed or own.token not in theirs.earlier_calls:
            found += own.changed_inputs(theirs) + ([] if is_opened else own.changed_start(theirs))
    if theirs.is_known and stored.has_result and not call.keeps_result:
        found = ["the strategy or the kind of process"]
    return found or ([EARLIER_CALL] if context.follows_outdated and not is_opened else [])


def _would_be_skipped(stored: BackupOwner, call: BackupOwner) -> bool:
    return stored.is_closed or (stored.has_result and call.epochs <= stored.epochs)


def _located(call: BackupOwner, valid: Mapping[int, BackupOwner]) -> list[int]:
    """Returns the trainings that the same statement has written with the same loop variables."""
    here = {t: owner for t, owner in valid.items() if _is_same_place(owner, call)}
    found = [t for t, owner in here.items() if owner.identity == call.identity]
    # An unseeded split or more epochs do not prevent resuming, but a result must match exactly.
    return found or [
        t
        for t, owner in here.items()
        if owner.identity.model == call.identity.model and not _would_be_skipped(owner, call)
    ]


def _before_edit(
    call: BackupOwner, in_use: Mapping[int, BackupOwner], context: MatchContext
) -> list[int]:
    """Returns the trainings that this call may have written, if the script has not finished."""
    own = {t: owner for t, owner in in_use.items() if _is_same_place(owner, call)} or {
        training: owner
        for training, owner in in_use.items()
        if owner.number == call.number
        and not (owner.identity.loops != call.identity.loops and _is_other_task(owner, call))
    }
    if context.accepts:
        return [*own]
    is_unfinished = any(not owner.has_result and not owner.is_closed for owner in in_use.values())
    if context.follows_outdated:
        return [t for t in own if t in context.opened]
    return [t for t, owner in own.items() if is_unfinished or not _would_be_skipped(owner, call)]


def _is_usable(stored: BackupOwner, call: BackupOwner, changes: Sequence[str]) -> bool:
    if _would_be_skipped(stored, call):
        # A result also depends on the epochs, the metrics and the callbacks that select a model.
        is_alike = stored.identity[1:] == call.identity[1:]
        return is_alike and bool(changes) and list(changes) == _changed_sources(stored, call)
    if not changes and (stored.has_result or stored.identity.model == call.identity.model):
        return True
    # If an earlier call has trained again with other inputs, this backup would undo its result.
    is_stale = EARLIER_CALL in changes and call.fingerprint.follows_result
    return not (is_stale or call.fingerprint.conflicts(stored.fingerprint))


def _edits(stored: BackupOwner, call: BackupOwner) -> list[str]:
    theirs, own = stored.fingerprint, call.fingerprint
    if theirs.experiment and own.experiment:
        return own.experiment.changes(theirs.experiment) + own.changed_start(theirs)
    return own.conflicts(theirs)


def _closest(call: BackupOwner, known: Mapping[int, BackupOwner]) -> list[int]:
    """Returns this call's newest result or else training, whatever has changed in the script."""
    here = [t for t, owner in known.items() if _is_same_place(owner, call)]
    edited = [t for t, owner in known.items() if _has_same_turn(owner, call)]
    found = [t for t in edited if t in here] or here
    # Between two runs, the statement of the call may have been edited.
    found += [t for t in edited if t not in found]
    return sorted(found, key=lambda training: not known[training].has_result)[:1]


def _without_own(
    call: BackupOwner, in_use: Mapping[int, BackupOwner], changes: Mapping[int, Sequence[str]]
) -> BackupMatch:
    """Explains why a call starts from the beginning."""
    here = [t for t, owner in in_use.items() if _is_same_place(owner, call)]
    outdated = [t for t in here if changes[t] or _would_be_skipped(in_use[t], call)]
    outdated += [t for t in in_use if t not in outdated and _changed_sources(in_use[t], call)]
    if not outdated:
        unfinished = [t for t, owner in in_use.items() if not (owner.is_closed or changes[t])]
        return BackupMatch(unclear=unfinished)
    first = outdated[0]
    found = changes[first] or _changed_identity(in_use[first], call)
    if not _is_same_place(in_use[first], call):
        found = _changed_sources(in_use[first], call)
    return BackupMatch(outdated=outdated, changes=found)


def _changed_sources(stored: BackupOwner, call: BackupOwner) -> list[str]:
    return call.fingerprint.changed_sources(stored.fingerprint)


def _changed_identity(stored: BackupOwner, call: BackupOwner) -> list[str]:
    if stored.fingerprint.is_known and not _would_be_skipped(stored, call):
        # The fingerprints are equal, so the script has only retried or continued the training.
        return []
    parts = zip(_IDENTITY_PHRASES, stored.identity, call.identity, strict=True)
    return [phrase for phrase, theirs, own in parts if theirs != own]


def _is_same_place(first: BackupOwner, second: BackupOwner) -> bool:
    one, other = first.identity, second.identity
    return (one.statements, one.loops) == (other.statements, other.loops)


def _has_same_turn(first: BackupOwner, second: BackupOwner) -> bool:
    return (first.number, first.identity.loops) == (second.number, second.identity.loops)


def _is_other_task(stored: BackupOwner, call: BackupOwner) -> bool:
    """Tells another fold or trial from a loop that retries, or that raises `epochs` each time."""
    one, other = stored.identity, call.identity
    is_same_code = (one.statements, one.epochs) == (other.statements, other.epochs)
    return is_same_code and (one.model, one.data) != (other.model, other.data)
