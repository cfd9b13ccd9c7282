"""Decides which of the trainings in a directory belongs to a `fit` call. No I/O.

The number of a call cannot decide that, because a script may skip its finished folds when it
resumes. So each checkpoint describes the call that wrote it: a `CallIdentity` locates the call in
the script, and a `RunFingerprint` shows whether the checkpoint is still valid for it.

A call whose backup is not valid must not train. The exception is a search, which may draw other
trials in each start of an unchanged script.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.checkpoints.experiment import DATA, LAYERS, OPTIMIZER
from tf_syncdist.checkpoints.run_fingerprint import COMMAND_LINE, EARLIER_CALL, RunFingerprint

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


_PHRASES = {
    "model": "the model's settings",
    "data": DATA,
    "epochs": "the argument `epochs` of a completed call",
    "progress": "the optimizer's state",
}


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
    fingerprint: RunFingerprint = RunFingerprint()
    epochs: int = 0
    has_result: bool = False
    keeps_result: bool = True

    @classmethod
    def parse(cls, stored: Sequence) -> BackupOwner:
        owner = cls(CallIdentity(*stored[0]), *stored[1:])
        return owner._replace(fingerprint=RunFingerprint.parse(owner.fingerprint))

    def has_variables_of(self, other: BackupOwner) -> bool:
        """Returns whether the layers and the optimizers are known to be equal, apart from names."""
        own, theirs = self.fingerprint, other.fingerprint
        changed = own.experiment.changed_settings(theirs.experiment)
        return own.is_complete and theirs.is_complete and {LAYERS, OPTIMIZER}.isdisjoint(changed)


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
        outdated: Those of the trials that an earlier start of a search has made in its place.
        conflicting: Those of another experiment, which keep the call from training.
        changes: What has changed since the trainings in the first of those lists that has any.
        edits: Those changes since the `own` trainings that can affect the steps.
        is_of_run: Whether an earlier start of this run has written or used the `own` trainings.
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
    known = {
        training: owner
        for training, owner in stored.items()
        # This leaves out the pruned or failed trials of a search, for example.
        if owner is not None and not (training in context.opened and _is_other_task(owner, call))
    }
    matcher = _Matcher(call, known, context)
    own = matcher.at_same_place()
    if len({known[training].number for training in own}) > 1:
        return BackupMatch(unclear=own)
    own = own or [training for training in matcher.candidates if matcher.can_adopt(training)]
    if context.accepts and not any(known[t].has_result or t in context.opened for t in own):
        # The user may have stopped a run that had begun to train again.
        accepted = matcher.closest()
        own = accepted if not own or any(known[t].has_result for t in accepted) else own
    if own:
        return matcher.resuming(own)
    unknown = [training for training, owner in stored.items() if owner is None]
    found = matcher.without_own()
    return BackupMatch(unknown) if unknown and not found.conflicting else found


class _Matcher:
    """Compares one call with the trainings whose owners are known.

    Attributes:
        candidates: The trainings in use that the call may have written: those of its statement,
            and then those of its turn, because the user may have edited the statement.
    """

    def __init__(
        self, call: BackupOwner, known: Mapping[int, BackupOwner], context: MatchContext
    ) -> None:
        self._call, self._known, self._context = call, known, context
        self._in_use = {t: owner for t, owner in known.items() if t not in context.set_aside}
        self._unfinished = [t for t, owner in self._in_use.items() if not _is_finished(owner)]
        self._conflicts = {training: self._find_conflicts(training) for training in known}
        self._here = [t for t, owner in self._in_use.items() if _is_same_place(owner, call)]
        moved = [t for t in self._in_use if t not in self._here and self._may_have_moved(t)]
        self.candidates = self._here + moved

    def at_same_place(self) -> list[int]:
        """Returns the valid trainings that the same statement has written in the same iteration."""
        call = self._call
        found = {
            training: owner
            for training, owner in self._known.items()
            if _is_same_place(owner, call) and not self._conflicts[training]
            if training in self._in_use or not self._changed_sources(training)
        }
        exact = {t: owner for t, owner in found.items() if owner.identity == call.identity}
        in_turn = [t for t, owner in (exact or found).items() if owner.number == call.number]
        # Equal calls, as for the members of an ensemble, differ only in their random numbers.
        generators = call.fingerprint.generators
        certain = [t for t in in_turn if 0 != generators == found[t].fingerprint.generators]
        return certain or [*(exact or found)]

    def can_adopt(self, training: int) -> bool:
        """Returns whether the call can use a candidate that another statement has written."""
        stored = self._known[training]
        if _would_be_skipped(stored, self._call):
            is_same_iteration = stored.identity.loops == self._call.identity.loops
            return is_same_iteration and not self._conflicts[training]
        # With `delete_checkpoint=False`, a later call may have continued this call's training.
        theirs, own = stored.fingerprint, self._call.fingerprint
        is_continued = own.token in theirs.earlier_calls and stored.number == self._call.number
        is_elsewhere = stored.identity.statements != self._call.identity.statements
        has_other_loop = stored.identity.loops != self._call.identity.loops
        return not self._conflicts[training] or (is_continued and (is_elsewhere or has_other_loop))

    def closest(self) -> list[int]:
        """Returns this call's newest result or else training, whatever has changed."""
        known, call = self._known, self._call
        here = [t for t, owner in known.items() if _is_same_place(owner, call)]
        edited = [t for t, owner in known.items() if _has_same_turn(owner, call)]
        found = [t for t in edited if t in here] or here
        found += [t for t in edited if t not in found]
        found = found or [t for t in self.candidates if not known[t].is_closed]
        return sorted(found, key=lambda training: not known[training].has_result)[:1]

    def resuming(self, own: Sequence[int]) -> BackupMatch:
        training = own[0]
        if training in self._context.opened:
            return BackupMatch(own)
        edits = self._call.fingerprint.changes(self._known[training].fingerprint)
        edits = [*dict.fromkeys(edits + self._conflicts[training])]
        changes = self._changed_sources(training) + edits
        is_of_run = training in self._context.of_run
        return BackupMatch(own, changes=changes, edits=edits, is_of_run=is_of_run)

    def without_own(self) -> BackupMatch:
        """Decides whether a call without a valid backup may start from the beginning."""
        conflicts, context = self._conflicts, self._context
        invalid = [training for training in self.candidates if conflicts[training]]
        # Messages name the most similar one.
        invalid.sort(key=lambda t: (len(conflicts[t]), self._known[t].number != self._call.number))
        for training in invalid:
            if not self._may_be_other_trial(training):
                return BackupMatch(conflicting=[training], changes=conflicts[training])
        if outdated := [training for training in invalid if training in self._here]:
            return BackupMatch(outdated=outdated, changes=conflicts[outdated[0]])
        # After an edit, no call may be left to resume an unfinished training.
        edited = [t for t in self._unfinished if t not in context.opened and self._is_edited(t)]
        if edited and self._call.keeps_result and not (context.accepts or context.follows_outdated):
            return BackupMatch(conflicting=edited[:1], changes=self._changed_sources(edited[0]))
        kept = [t for t, owner in self._in_use.items() if not owner.is_closed]
        return BackupMatch(unclear=[training for training in kept if not conflicts[training]])

    def _may_have_moved(self, training: int) -> bool:
        stored, call = self._known[training], self._call
        has_other_code = bool(set(self._changed_sources(training)) - {COMMAND_LINE})
        if _would_be_skipped(stored, call) and not (has_other_code or self._context.accepts):
            # The script has skipped the other statement.
            return False
        is_other_fold = stored.identity.loops != call.identity.loops and _is_other_task(
            stored, call
        )
        return stored.number == call.number and not is_other_fold

    def _find_conflicts(self, training: int) -> list[str]:
        """Returns why a training is not valid for the call."""
        stored, call, context = self._known[training], self._call, self._context
        theirs, own = stored.fingerprint, call.fingerprint
        is_skipped, is_opened = _would_be_skipped(stored, call), training in context.opened
        is_same_model = stored.identity.model == call.identity.model
        if is_opened and not is_skipped and (stored.has_result or is_same_model):
            # The script retries or continues a training of its own.
            return []
        if theirs.is_known and stored.has_result and not call.keeps_result:
            return ["the strategy or the kind of process"]
        # A result that the user has kept after a success must not stand in for a new training.
        is_new_run = is_skipped and not (stored.is_closed or self._unfinished)
        is_restart = self._is_restart(training)
        found = own.conflicts(theirs, not is_restart and (is_new_run or self._is_edited(training)))
        if not theirs.is_complete and stored.identity.data == call.identity.data:
            # Only the identity of such a checkpoint tolerates other rounding.
            found = [name for name in found if name != DATA]
        found += _changed_identity(stored, call, is_skipped)
        is_same_call = is_same_model or _is_same_place(stored, call)
        if is_restart and is_same_call and not own.is_in_loop and EARLIER_CALL not in found:
            found = [DATA] * own.experiment.has_other_examples(theirs.experiment)
        return found or [EARLIER_CALL] * (context.follows_outdated and not is_opened)

    def _may_be_other_trial(self, training: int) -> bool:
        """Returns whether the call may train although this candidate conflicts with it."""
        stored, context = self._known[training], self._context
        theirs, own = stored.fingerprint, self._call.fingerprint
        is_earlier_call = training in context.opened and _is_finished(stored)
        if is_earlier_call or context.follows_outdated:
            return True
        if self._is_edited(training):
            return False
        if not own.is_in_loop:
            # It follows a search that has drawn other trials.
            return EARLIER_CALL in self._conflicts[training]
        is_other_split = own.experiment.has_other_examples(theirs.experiment)
        if own.experiment.changed_settings(theirs.experiment) or not is_other_split:
            return True
        # A script that skips its finished folds may have reached a new one.
        return not (self._unfinished or own.has_other_job_seeds(theirs))

    def _is_restart(self, training: int) -> bool:
        """Returns whether the run ID vouches for a training. A Slurm job may run many commands."""
        is_other_command = COMMAND_LINE in self._changed_sources(training)
        is_explicit = self._call.fingerprint.run.is_explicit
        return training in self._context.of_run and (is_explicit or not is_other_command)

    def _is_edited(self, training: int) -> bool:
        return bool(self._changed_sources(training)) and not self._is_restart(training)

    def _changed_sources(self, training: int) -> list[str]:
        return self._call.fingerprint.changed_sources(self._known[training].fingerprint)


def _changed_identity(stored: BackupOwner, call: BackupOwner, is_skipped: bool) -> list[str]:
    """Compares the parts of the identities that the fingerprints do not cover."""
    theirs, own = stored.fingerprint, call.fingerprint
    has_other_replicas = own.experiment.has_other_replicas(theirs.experiment)
    is_partial = not theirs.is_complete
    may_be_trial = own.is_in_loop and (theirs.is_known or is_skipped)
    is_compared = {
        "model": is_partial and (may_be_trial or (is_skipped and not has_other_replicas)),
        "data": is_partial and is_skipped and (own.is_in_loop or not theirs.is_known),
        "epochs": is_skipped,
        # It includes the learning rates, which may follow the number of replicas.
        "progress": is_skipped and not (has_other_replicas and stored.number == call.number),
    }
    return [
        phrase
        for part, phrase in _PHRASES.items()
        if is_compared[part] and getattr(stored.identity, part) != getattr(call.identity, part)
    ]


def _is_finished(stored: BackupOwner) -> bool:
    return stored.is_closed or stored.has_result


def _would_be_skipped(stored: BackupOwner, call: BackupOwner) -> bool:
    return stored.is_closed or (stored.has_result and call.epochs <= stored.epochs)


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
