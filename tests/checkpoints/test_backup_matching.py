"""Each `fit` call finds its own checkpoints in a directory that serves the whole script."""

import itertools

import pytest

from tf_syncdist.checkpoints.backup_matching import (
    BackupOwner,
    CallIdentity,
    MatchContext,
    match,
    trainings_of_run,
)
from tf_syncdist.checkpoints.experiment import DATA, LEARNING_RATE, Data, Examples, Experiment
from tf_syncdist.checkpoints.run_fingerprint import COMMAND_LINE, RULES, RunFingerprint
from tf_syncdist.checkpoints.run_id import RunId
from tf_syncdist.checkpoints.seed_restart import needed_seed


def fold(index, number=None, is_closed=False, **changes):
    identity = CallIdentity(loops=index, data=index)._replace(**changes)
    return BackupOwner(identity, index if number is None else number, is_closed)


def outcome(call, stored, **context):
    """Returns what the call does, and with which trainings."""
    found = match(call, stored, MatchContext(**context))._asdict()
    kinds = ("own", "unclear", "outdated", "conflicting")
    return {kind: [*found[kind]] for kind in kinds if found[kind]}


RESUMES, RAISES, TRAINS_AGAIN = {"own": [10]}, {"conflicting": [10]}, {"outdated": [10]}
PREEMPTED = {10: fold(0, is_closed=True), 11: fold(1, is_closed=True), 12: fold(2)}
ALIKE = {10: fold(0, 0, is_closed=True), 11: fold(0, 1)}
CASES = {
    "first fold": (fold(0), PREEMPTED, RESUMES),
    "finished folds are skipped": (fold(2, 0), PREEMPTED, {"own": [12]}),
    "skipped, and split at random": (fold(2, 0, data=9), PREEMPTED, {"own": [12]}),
    "result of another split": (fold(0, data=9), PREEMPTED, RAISES),
    "result of fewer epochs": (fold(0, epochs=9), PREEMPTED, RAISES),
    "next member of an ensemble": (fold(1, 0, data=0), {10: PREEMPTED[10]}, {}),
    "only a later fold is stored": (fold(0), {12: fold(2)}, {"unclear": [12]}),
    "previous trial has raised": (fold(1, 0), {10: fold(0)}, {"unclear": [10]}),
    "retry in a loop": (fold(1, 0, data=0), {10: fold(0)}, RESUMES),
    "single call has changed": (fold(0, statements=9, model=9), {10: fold(0)}, RESUMES),
    "indistinguishable calls": (fold(0), ALIKE, {"unclear": [10, 11]}),
    "earlier release": (fold(0), {10: None}, RESUMES),
    "another fold is damaged": (fold(0), PREEMPTED | {12: None}, RESUMES),
}


@pytest.mark.parametrize(("call", "stored", "expected"), CASES.values(), ids=CASES)
def test_a_call_gets_its_own_training_without_fingerprints(call, stored, expected):
    assert outcome(call, stored) == expected


def test_a_trial_does_not_resume_one_that_this_run_has_pruned():
    assert outcome(fold(0, model=9), {10: fold(0)}, opened=[10]) == {}
    assert outcome(fold(0), {10: fold(0)}, opened=[10]) == RESUMES


def test_a_training_without_a_fingerprint_is_outdated_with_an_earlier_call():
    assert outcome(fold(2), {10: fold(2)}, follows_outdated=True) == TRAINS_AGAIN


def call(
    state="starting", epochs=5, script=0, argv=0, rate=1, data=0, examples=0, replicas=1, **fields
):
    inputs = {
        DATA: Data(Examples(9, examples, examples, [examples]), {DATA: hash((data, examples))})
    }
    experiment = Experiment(tuning={LEARNING_RATE: rate}, data=inputs)
    experiment = experiment._replace(replicas=replicas, rates=[rate])
    sources = {"the script": script, COMMAND_LINE: argv}
    fingerprint = RunFingerprint(RULES, sources, experiment, experiment.digest)._replace(**fields)
    has_result = state in ("closed", "kept")
    identity = CallIdentity(epochs=epochs)
    return BackupOwner(identity, 0, state == "closed", fingerprint, epochs, has_result)


def placed(owner, number=0, **identity):
    return owner._replace(number=number, identity=owner.identity._replace(**identity))


SECOND = {"earlier_calls": [7], "follows_result": True}
AFTER_OTHER = SECOND | {"earlier_calls": [8]}
WEIGHTS, OTHER_WEIGHTS = {"weights": [(1.0, 2.0)]}, {"weights": [(1.1, 2.0)]}
LOOP, EDITED = {"is_in_loop": True}, {"script": 1}
# The stored call, the starting one, and what that one does.
FINGERPRINTS = {
    "same run": (call("closed"), call(), RESUMES),
    "result, harmless edit": (call("closed"), call(**EDITED), RESUMES),
    "result, edited statement": (call("closed"), placed(call(**EDITED), statements=1), RESUMES),
    "result, skipped statement": (call("closed"), placed(call(rate=2), statements=1), {}),
    "result, other data": (call("closed"), call(data=1), RAISES),
    "result, other epochs": (call("closed"), call(epochs=6), RAISES),
    "edited weights": (call("closed", **WEIGHTS), call(**EDITED, **OTHER_WEIGHTS), RAISES),
    "reloaded weights": (call("closed", **WEIGHTS), call(**OTHER_WEIGHTS), RESUMES),
    "rounded weights": (call("closed", **WEIGHTS), call(**EDITED, weights=[(1.00001, 2)]), RESUMES),
    "unseeded weights": (call(**WEIGHTS), call(**EDITED, weight_seeds=1, **OTHER_WEIGHTS), RESUMES),
    "harmless edit": (call(), call(**EDITED, epochs=9), RESUMES),
    "edited rate": (call(), call(**EDITED, rate=2), RAISES),
    "configured rate": (call(**SECOND), call(rate=2, **SECOND), RAISES),
    "rate for other replicas": (call(), call(rate=3, replicas=2), RESUMES),
    "edited rate, other replicas": (call(), call(**EDITED, rate=3, replicas=2), RAISES),
    "other split, other replicas": (call(), call(examples=1, replicas=2), RAISES),
    "second call, harmless edit": (call(**SECOND), call(**EDITED, **SECOND), RESUMES),
    "first call was edited": (call(**SECOND), call(**EDITED, **AFTER_OTHER), RAISES),
    "call after another search": (call(**SECOND), call(**AFTER_OTHER), TRAINS_AGAIN),
    "first call is skipped": (call("closed", **SECOND), call(), RESUMES),
    "trial, drawn again": (call(**LOOP), call(rate=2, **LOOP), TRAINS_AGAIN),
    "trial with another pipeline": (call(**LOOP), call(data=1, **LOOP), TRAINS_AGAIN),
    "trial, edited": (call("closed", **LOOP), call(**EDITED, rate=2, **LOOP), RAISES),
    "trial on other replicas": (call(**LOOP), call(rate=3, replicas=2, **LOOP), TRAINS_AGAIN),
    "fold with a scaled rate": (call(**LOOP), call(rate=2, replicas=2, **LOOP), RESUMES),
    "fold, split again": (call(**LOOP), call(examples=1, **LOOP), RAISES),
    "finished fold, other seed": (
        call("closed", job_seeds=[1], **LOOP),
        call(examples=1, job_seeds=[2], **LOOP),
        RAISES,
    ),
    "edited list of trials": (call(**LOOP), placed(call(**EDITED), loops=1, model=1), RAISES),
    "kept, harmless edit": (call("kept"), call(**EDITED), RESUMES),
    "kept, other weights": (call("kept", **WEIGHTS), call(**OTHER_WEIGHTS), RAISES),
    "kept, with more epochs": (call("kept"), call(**EDITED, epochs=9), RESUMES),
    "kept, with another rate": (call("kept"), call(rate=2, epochs=9), RAISES),
    "earlier rules": (call(rules=4), call(), RESUMES),
    "earlier rules, edited": (call(rules=4), call(**EDITED), RAISES),
}


@pytest.mark.parametrize(
    ("stored", "starting", "expected"), FINGERPRINTS.values(), ids=FINGERPRINTS
)
def test_a_fingerprint_decides_whether_a_backup_is_valid(stored, starting, expected):
    assert outcome(starting, {10: stored}) == expected
    if starting.identity.loops == stored.identity.loops:
        assert outcome(starting, {10: stored}, accepts=True) == RESUMES


def test_no_edit_makes_a_call_train_again():
    states = ("unfinished", "closed", "kept")
    edits = [{}, {"rate": 2}, {"data": 1}, {"examples": 1}, {"epochs": 3}, AFTER_OTHER]
    places = [{}, {"statements": 1}]
    for state, edit, loop, place in itertools.product(states, edits, [{}, LOOP], places):
        starting = placed(call(**EDITED, **edit, **loop), **place)
        assert outcome(starting, {10: call(state, **loop)}) in (RESUMES, RAISES)


def test_the_members_of_an_ensemble_differ_in_their_random_numbers():
    stored = {11: placed(call(generators=2), 1), 10: call("closed", generators=1)}
    assert outcome(call(generators=1), stored) == RESUMES
    assert outcome(call(generators=3), stored) == {"unclear": [11, 10]}


def test_another_call_of_this_script_may_share_a_directory_with_a_kept_result():
    assert outcome(call(rate=2), {10: call("kept")}, opened=[10]) == TRAINS_AGAIN


def test_an_outdated_backup_neither_hides_a_valid_one_nor_resumes_after_another_edit():
    stored = {11: call("unfinished", script=1), 10: call("closed")}
    assert outcome(call(script=2), stored, set_aside=[10]) == {"own": [11]}
    assert 10 in outcome(call(), stored, set_aside=[10])["own"]
    assert outcome(call(script=2), stored, set_aside=[10, 11]) == {}


# The stored call, the starting one, and the seed with which the script must start again.
SEEDS = {
    "other seed": (call(job_seeds=[1, 2], generators=1), call(job_seeds=[3]), "resume-1-2"),
    "same seed": (call(job_seeds=[1], generators=1), call(job_seeds=[1]), ""),
    "own seed": (call(job_seeds=[1], generators=5), call(job_seeds=[3], generators=5), ""),
    "own seed after a draw": (call(job_seeds=[1]), call(job_seeds=[3], examples=1), "resume-1"),
    "earlier format": (call(generators=1), call(job_seeds=[3]), ""),
    "after training": (call(job_seeds=[1], generators=1), call(follows_training=True), ""),
}


@pytest.mark.parametrize(("stored", "starting", "seed"), SEEDS.values(), ids=SEEDS)
def test_a_script_starts_again_only_if_the_seed_can_matter(stored, starting, seed):
    assert needed_seed(starting, {10: stored}, match(starting, {10: stored}), ()) == seed


def slurm(**variables):
    return RunId.from_environment(
        {f"SLURM_{k}": str(v) for k, v in ({"JOB_ID": 7} | variables).items()}
    )


def restarted(starting, stored):
    return outcome(starting, stored, of_run=trainings_of_run(starting, stored)).get("own", [])


NAMED, REQUEUED = RunId.from_environment({"TF_SYNCDIST_RUN_ID": "7"}), slurm(RESTART_COUNT=1)
TASK = {"ARRAY_JOB_ID": 7, "ARRAY_TASK_ID": 1}
# The run of a result, the starting run, what has changed, and whether the result is restored.
RESTARTS = {
    "same ID": (RunId("7", 1, True), NAMED, {"script": 1, "data": 1, "rate": 2, "argv": 1}, True),
    "same ID, other split": (RunId("7", 1, True), NAMED, {"examples": 1}, False),
    "other ID": (RunId("8", 1, True), NAMED, {"data": 1}, False),
    "other ID, unchanged": (RunId("8", 1, True), NAMED, {}, True),
    "same notebook kernel": (NAMED, NAMED, {"rate": 2}, False),
    "requeue": (slurm(), REQUEUED, {"script": 1, "data": 1}, True),
    "requeue with other arguments": (slurm(), REQUEUED, {"argv": 1}, True),
    "resubmitted with the job's ID": (slurm(), NAMED, {"argv": 1, "rate": 2}, True),
    "same allocation": (slurm(), slurm(), {"script": 1, "rate": 2}, False),
    "same requeued allocation": (REQUEUED, REQUEUED, {"script": 1, "rate": 2}, False),
    "other command of the job": (slurm(), REQUEUED, {"argv": 1, "rate": 2}, False),
    "array task": (slurm(**TASK), slurm(**TASK, RESTART_COUNT=2), {"data": 1}, True),
    "other array task": (
        slurm(**TASK | {"ARRAY_TASK_ID": 2}),
        slurm(**TASK, RESTART_COUNT=1),
        {"data": 1},
        False,
    ),
    "other fold": (slurm(), NAMED, LOOP | {"examples": 1}, False),
    "other trial": (slurm(), NAMED, LOOP | {"rate": 2}, False),
    "earlier call has trained again": (slurm(), NAMED, SECOND, False),
}


@pytest.mark.parametrize(("first", "second", "changes", "is_used"), RESTARTS.values(), ids=RESTARTS)
def test_a_run_id_tells_a_restart_from_an_edit(first, second, changes, is_used):
    stored = {10: call("closed", run=first)}
    assert restarted(call(run=second, **changes), stored) == [10] * is_used


def test_a_restart_tells_an_edited_statement_from_a_skipped_one():
    stored = {10: placed(call("closed", run=slurm()), statements=1)}
    assert restarted(call(run=NAMED, script=1), stored) == [10]
    assert restarted(call(run=NAMED, argv=1), stored) == []


def test_a_restart_uses_the_results_that_its_run_has_restored():
    first = call("closed")
    second = call(rate=2, run=slurm(), earlier_calls=[first.fingerprint.token])
    stored = {11: placed(second, 1, statements=1), 10: first}
    assert restarted(call(run=REQUEUED, data=1), stored) == [10]
