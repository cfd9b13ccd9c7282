"""The messages that say why a `fit` call resumes, is skipped, or trains again. No I/O."""

from collections.abc import Sequence

from tf_syncdist.checkpoints.backup_matching import (
    ACCEPT_VARIABLE,
    BackupMatch,
    BackupOwner,
)
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.experiment import LEARNING_RATE, RANDOM_SEED
from tf_syncdist.checkpoints.run_fingerprint import EARLIER_CALL, INITIAL_WEIGHTS
from tf_syncdist.cluster.common_seed import SEED_VARIABLE, text_of

_MAX_NAMED_CHANGES = 4
_REPLACED_BY_BACKUP = (EARLIER_CALL, INITIAL_WEIGHTS, LEARNING_RATE, RANDOM_SEED)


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
        f"the training input has changed ({change or 'on worker 0'}), so training continues after "
        f"the last complete epoch: epoch {restored.epoch + 1} starts again. The weights keep the "
        f"{restored.step} step(s) that it had already taken"
    )


def other_order(place: str, job_seeds: Sequence[int]) -> str:
    return (
        f"The backup {place} is from the middle of an epoch, and the script has shuffled its "
        "examples differently this time. Nothing was trained or deleted. Run it again with the "
        f"backup's seed, {SEED_VARIABLE}={text_of(job_seeds)}, on all workers, or set "
        f"{ACCEPT_VARIABLE}=1 to repeat that epoch."
    )


def unchecked(restored: Checkpoint, call: BackupOwner) -> str:
    """Says which changes the job would not have noticed."""
    stored = None if restored.owner is None else BackupOwner.parse(restored.owner)
    if stored and stored.fingerprint.is_complete:
        always = "the contents of input files, installed packages or environment variables"
        changes = ", ".join([*call.fingerprint.unchecked, always])
    elif stored and stored.fingerprint.is_known:
        changes = "configuration files, environment variables or the contents of input files"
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


def other_experiment(
    found: BackupMatch, stored: BackupOwner, call: BackupOwner, place: str, seed: str
) -> str:
    """`seed` is the backup's value of `SEED_VARIABLE`, unless this job has it too."""
    theirs, own = stored.fingerprint, call.fingerprint
    state = "a completed" if stored.has_result else "an unfinished"
    origin = f"The backup {place} is from {state} training of another experiment"
    if set(found.changes) <= set(theirs.sources):
        why = "no `fit` call matches it" if theirs.is_complete else "an earlier version wrote it"
        origin = f"The backup {place} cannot be checked against the edited script, because {why}"
    text = f"{origin} ({_listed(found.changes)}). Nothing was trained or deleted."
    is_edited = bool(own.changed_sources(theirs))
    has_other_examples = own.experiment.has_other_examples(theirs.experiment)
    if seed and (has_other_examples or not (is_edited or own.generators == theirs.generators)):
        text += (
            " If the script splits or draws at random, run it again with the backup's seed, "
            f"{SEED_VARIABLE}={seed}, on all workers."
        )
    elif has_other_examples and not is_edited:
        text += (
            " The script is unchanged, so its files have changed, or it splits them with a "
            "generator that has no seed, such as `np.random.default_rng()`."
        )
    return (
        f"{text} Undo the change, use another directory for a new experiment, or set "
        f"{ACCEPT_VARIABLE}=1 to continue that training despite the change."
    )


def despite_changes(
    found: BackupMatch, call: BackupOwner, is_complete: bool, scales_rates: bool
) -> str:
    """Says which of the changes take effect."""
    run = call.fingerprint.run.name if found.is_of_run else ""
    why = f" because it has the same run ID, {run!r}" if run else ""
    text = f"using the backup of an earlier run{why} ({_listed(found.changes)})."
    ignored = {*_REPLACED_BY_BACKUP} - {LEARNING_RATE if scales_rates else ""}
    replaced = [name for name in found.edits if is_complete or name in ignored]
    if applied := [name for name in found.edits if name not in replaced]:
        text += f" These changes take effect from now on: {', '.join(applied)}."
    if replaced:
        text += f" These have no effect, because the backup replaces them: {', '.join(replaced)}."
    if found.edits:
        return text
    return f"{text} The training is the same. The history lacks any new metric for restored epochs"


def outdated(found: BackupMatch, place: str, seed: str) -> str:
    count = len(found.outdated)
    others = f" and {count - 1} more" if count > 1 else ""
    fix = f", or set {SEED_VARIABLE}={seed} if it uses `random` or `np.random`" if seed else ""
    return (
        f"the backup is outdated, because it is of another trial ({_listed(found.changes)}), so "
        f"this `fit` call and the later ones train. Setting {place}{others} aside. To repeat the "
        f"trials of a random search, seed its sampler{fix}"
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
