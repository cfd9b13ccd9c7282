"""The messages that say why a `fit` call resumes, is skipped, or trains again. No I/O."""

from collections.abc import Mapping, Sequence

from tf_syncdist.checkpoints.backup_matching import (
    ACCEPT_VARIABLE,
    BackupMatch,
    BackupOwner,
)
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.experiment import LEARNING_RATE, RANDOM_SEED
from tf_syncdist.checkpoints.run_fingerprint import INITIAL_WEIGHTS
from tf_syncdist.checkpoints.run_id import RUN_ID_VARIABLE

_MAX_NAMED_CHANGES = 4
_REPLACED_BY_BACKUP = (INITIAL_WEIGHTS, LEARNING_RATE, RANDOM_SEED)


def position(restored: Checkpoint, epochs: int) -> str:
    if restored.is_past(epochs):
        return (
            f"the backup is further than the {epochs} epochs of this call, which trains nothing "
            "and keeps the backup. Use another directory to train from the beginning; restoring "
            f"epoch {restored.epoch + bool(restored.step)}"
        )
    if restored.epoch >= epochs:
        return "this training is already complete; restoring its result"
    within = f", after step {restored.step}," if restored.step else ""
    return f"resuming in epoch {restored.epoch + 1}{within}"


def resized_input(restored: Checkpoint, change: str) -> str:
    return (
        f"the size of the training data has changed ({change or 'on worker 0'}), so training "
        f"continues after the last complete epoch: epoch {restored.epoch + 1} starts again with "
        f"the new data. The weights keep the {restored.step} step(s) that it had already taken"
    )


def unchecked(restored: Checkpoint, call: BackupOwner) -> str:
    """Says which changes the job would not have noticed."""
    stored = None if restored.owner is None else BackupOwner.parse(restored.owner)
    if stored and stored.fingerprint.is_known:
        always = "the contents of input files, installed packages or environment variables"
        changes = ", ".join([*call.fingerprint.unchecked, always])
    else:
        changes = "the script's code, most of its data, or the contents of input files"
    return (
        f"the job cannot check whether {changes} have changed since the backup. If they have, "
        "delete the backup directories to train afresh"
    )


def unknown_call(directory: str) -> str:
    return (
        "this backup does not record its `fit` call. If a later call of the script wrote it, the "
        f"result will be wrong: in that case, stop the job and delete {directory} to train afresh"
    )


def other_experiment(found: BackupMatch, place: str) -> str:
    return (
        f"The backup {place} is from an unfinished training of another experiment "
        f"({_listed(found.changes)}). Nothing was trained or deleted. Use another directory for "
        f"this experiment, or set {ACCEPT_VARIABLE}=1 to continue that training."
    )


def despite_changes(found: BackupMatch, call: BackupOwner, is_complete: bool) -> str:
    """Says which of the changes take effect."""
    run = call.fingerprint.run.name if found.is_of_run else ""
    why = f" because it has the same run ID, {run!r}" if run else ""
    text = f"using the backup of an earlier run{why} ({_listed(found.changes)})."
    replaced = [name for name in found.edits if is_complete or name in _REPLACED_BY_BACKUP]
    if applied := [name for name in found.edits if name not in replaced]:
        text += f" These changes take effect from now on: {', '.join(applied)}."
    if replaced:
        text += f" These have no effect, because the backup replaces them: {', '.join(replaced)}."
    return text if found.edits else f"{text} The model, its training and its data are the same"


def may_not_resume(hazards: Mapping[str, bool]) -> str:
    """`hazards` maps each reason to whether a seed removes it."""
    fixes = {
        True: "Seed whatever determines the data or the hyperparameters",
        False: f"Set {RUN_ID_VARIABLE} to the same value in every start of this run",
    }
    return (
        "a restart of this script may not resume, because "
        f"{', and '.join([*hazards][:_MAX_NAMED_CHANGES])}. "
        + ". ".join(fix for is_random, fix in fixes.items() if is_random in hazards.values())
    )


def outdated(found: BackupMatch, place: str) -> str:
    changes, count = found.changes, len(found.outdated)
    of_id = (
        "The run ID is the same, but the backup may belong to another fold, trial or command"
        if found.is_of_run
        else f"If a scheduler restarts the script, set {RUN_ID_VARIABLE}"
    )
    others = f" and {count - 1} more" if count > 1 else ""
    return (
        f"the backup is outdated ({_listed(changes)}), so this `fit` call and the later ones train "
        f"again. Setting {place}{others} aside. If the change does not affect training, run the "
        f"script with {ACCEPT_VARIABLE}=1 instead; if it is random, give the script a seed. "
        f"{of_id}"
    )


def set_aside(count: int, directory: str) -> str:
    return (
        f"{count} backup(s) of earlier runs are set aside in {directory}, and this run trains "
        f"again. To restore them instead, run the script with {ACCEPT_VARIABLE}=1"
    )


def not_finite(worker: int, damage: str, saved: str) -> str:
    kept = f"The last finite backup, {saved}, is kept" if saved else "Any earlier backup is kept"
    return (
        f"worker {worker} saves no backups while {damage}. {kept}; to resume from it, stop the job "
        "and start it again"
    )


def last_finite(place: str) -> str:
    return (
        f"training has ended with NaN or Inf in its variables. The last finite backup, {place}, is "
        f"set aside. To resume from it, run the script with {ACCEPT_VARIABLE}=1"
    )


def unsearched(directory: str) -> str:
    return (
        f"{directory} contains backups, but the job cannot tell whether to resume, because the "
        "chief was lost or has not reached this `fit` call in time. Pass `BackupAndRestore` on all "
        "workers, and start the job again; if the chief was only slow, raise `timeout_seconds`."
    )


def without_chief(worker: int) -> str:
    return (
        f"worker {worker} starts this `fit` call without a backup, because the chief was lost or "
        "has not reached the call within `timeout_seconds`"
    )


def _listed(changes: Sequence[str]) -> str:
    """Returns for instance "changed: the script and the training data"."""
    *others, last = dict.fromkeys(changes)
    if len(others) >= _MAX_NAMED_CHANGES:
        others, last = others[:_MAX_NAMED_CHANGES], "more"
    return f"changed: {', '.join(others)} and {last}" if others else f"changed: {last}"
