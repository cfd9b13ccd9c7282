"""Each `fit` call finds its own checkpoints in a directory that serves the whole script."""

import pytest

from tf_syncdist.checkpoints.backup_matching import (
    BackupOwner,
    CallIdentity,
    MatchContext,
    match,
    trainings_of_run,
)
from tf_syncdist.checkpoints.experiment import Experiment
from tf_syncdist.checkpoints.run_fingerprint import COMMAND_LINE, DATA, RunFingerprint
from tf_syncdist.checkpoints.run_id import RunId


def fold(index, number=None, is_closed=False, **changes):
    identity = CallIdentity(loops=index, data=index)._replace(**changes)
    return BackupOwner(identity, index if number is None else number, is_closed)


def outcome(call, stored, **context):
    found = match(call, stored, MatchContext(**context))
    return [*found.own], [*found.unclear], [*found.outdated]


PREEMPTED = {10: fold(0, is_closed=True), 11: fold(1, is_closed=True), 12: fold(2)}
ALIKE = {10: fold(0, 0, is_closed=True), 11: fold(0, 1)}
CASES = {
    "first fold": (fold(0), PREEMPTED, ([10], [], [])),
    "finished folds are skipped": (fold(2, 0), PREEMPTED, ([12], [], [])),
    "skipped, and split at random": (fold(2, 0, data=9), PREEMPTED, ([12], [], [])),
    "result of another split": (fold(0, data=9), PREEMPTED, ([], [], [10])),
    "result of fewer epochs": (fold(0, epochs=9), PREEMPTED, ([], [], [10])),
    "next member of an ensemble": (fold(1, 0, data=0), {10: PREEMPTED[10]}, ([], [], [])),
    "only a later fold is stored": (fold(0), {12: fold(2)}, ([], [12], [])),
    "previous trial has raised": (fold(1, 0), {10: fold(0)}, ([], [10], [])),
    "retry in a loop": (fold(1, 0, data=0), {10: fold(0)}, ([10], [], [])),
    "single call has changed": (fold(0, statements=9, model=9), {10: fold(0)}, ([10], [], [])),
    "indistinguishable calls": (fold(0), ALIKE, ([], [10, 11], [])),
    "earlier release": (fold(0), {10: None}, ([10], [], [])),
    "another fold is damaged": (fold(0), PREEMPTED | {12: None}, ([10], [], [])),
}


@pytest.mark.parametrize(("call", "stored", "expected"), CASES.values(), ids=CASES)
def test_a_call_gets_its_own_training_without_fingerprints(call, stored, expected):
    assert outcome(call, stored) == expected


def test_a_trial_does_not_resume_one_that_this_run_has_pruned():
    assert outcome(fold(0, model=9), {10: fold(0)}, opened=[10]) == ([], [], [])
    assert outcome(fold(0), {10: fold(0)}, opened=[10]) == ([10], [], [])


def test_a_training_without_a_fingerprint_is_outdated_with_an_earlier_call():
    assert outcome(fold(2), {12: fold(2)}, follows_outdated=True) == ([], [], [12])


def call(state="starting", epochs=5, script=0, data=0, rate=0, argv=0, is_random=False, **fields):
    sources, values = {"the script": script, COMMAND_LINE: argv}, {"the value of `rate`": rate}
    experiment = Experiment(values, {}, {DATA: data}, is_random=is_random)
    fingerprint = RunFingerprint(sources, {DATA: data}, values, experiment=experiment, **fields)
    has_result = state in ("closed", "kept")
    return BackupOwner(CallIdentity(), 0, state == "closed", fingerprint, epochs, has_result)


SECOND = {"earlier_calls": [7], "follows_result": True}
WEIGHTS, OTHER_WEIGHTS = {"weights": [(1.0, 2.0)]}, {"weights": [(1.1, 2.0)]}
LOOP, RANDOM = {"is_in_loop": True}, {"is_random": True}
# The stored call, the starting one, and whether that one uses the backup.
FINGERPRINTS = {
    "same run": (call("closed"), call(), True),
    "edited script": (call("closed"), call(script=1), False),
    "other data": (call("closed"), call(data=1), False),
    "other weights": (call("closed", **WEIGHTS), call(**OTHER_WEIGHTS), False),
    "rounded weights": (call("closed", **WEIGHTS), call(weights=[(1.00001, 2.0)]), True),
    "unseeded weights": (call("closed", **WEIGHTS), call(weight_seeds=1, **OTHER_WEIGHTS), True),
    "retrained weights": (call(**WEIGHTS), call(follows_training=True, **OTHER_WEIGHTS), True),
    "single call, harmless edit": (call("unfinished"), call(script=1), True),
    "second call, harmless edit": (call("unfinished", **SECOND), call(script=1, **SECOND), True),
    "first call has changed": (call(**SECOND), call(**SECOND | {"earlier_calls": [8]}), False),
    "first call is skipped": (call("closed", **SECOND), call(), True),
    "first trial, drawn again": (call("unfinished", **LOOP), call(rate=1, **LOOP), False),
    "first fold, split again": (call("unfinished", **LOOP), call(data=1, **LOOP | RANDOM), True),
    "kept, and edited": (call("kept"), call(script=1), False),
    "kept, with more epochs": (call("kept"), call(script=1, epochs=9), True),
}


@pytest.mark.parametrize(("stored", "starting", "is_used"), FINGERPRINTS.values(), ids=FINGERPRINTS)
def test_a_fingerprint_decides_whether_a_backup_is_valid(stored, starting, is_used):
    assert outcome(starting, {10: stored}) == (([10], [], []) if is_used else ([], [], [10]))
    assert outcome(starting, {10: stored}, accepts=True) == ([10], [], [])


CONFLICTS = {
    "single call": (call("unfinished"), call(script=1, rate=1)),
    "single call, configured": (call("unfinished"), call(data=1)),
    "second call": (call("unfinished", **SECOND), call(rate=1, **SECOND)),
    "first fold": (call("unfinished", **LOOP), call(data=1, argv=1, **LOOP)),
    "kept, with more epochs": (call("kept"), call(rate=1, epochs=9)),
}


@pytest.mark.parametrize(("stored", "starting"), CONFLICTS.values(), ids=CONFLICTS)
def test_an_unfinished_training_of_another_experiment_is_a_conflict(stored, starting):
    found = match(starting, {10: stored})
    assert (found.own, found.outdated, found.conflicting) == ((), (), [10])
    assert outcome(starting, {10: stored}, accepts=True) == ([10], [], [])


def test_a_result_shares_the_fate_of_an_unfinished_later_call():
    later = call("unfinished", **SECOND)._replace(identity=CallIdentity(statements=1), number=1)
    stored = {11: later, 10: call("closed")}
    assert outcome(call(script=1), stored) == ([10], [], [])
    assert match(call(script=1, rate=1), stored).conflicting == [10]


def test_an_outdated_backup_neither_hides_a_valid_one_nor_resumes_after_another_edit():
    stored = {11: call("unfinished", script=1), 10: call("closed")}
    assert outcome(call(script=2), stored, set_aside=[10]) == ([11], [], [])
    assert outcome(call(), stored, set_aside=[10]) == ([10], [], [])
    assert outcome(call(script=2), stored, set_aside=[10, 11]) == ([], [], [])


def slurm(**variables):
    return RunId.from_environment(
        {f"SLURM_{k}": str(v) for k, v in ({"JOB_ID": 7} | variables).items()}
    )


def restarted(starting, stored, **context):
    return outcome(starting, stored, of_run=trainings_of_run(starting, stored), **context)[0]


NAMED, REQUEUED = RunId.from_environment({"TF_SYNCDIST_RUN_ID": "7"}), slurm(RESTART_COUNT=1)
TASK = {"ARRAY_JOB_ID": 7, "ARRAY_TASK_ID": 1}
# The run of a result, the starting run, what has changed, and whether the result is restored.
RESTARTS = {
    "same ID": (RunId("7", 1, True), NAMED, {"script": 1, "data": 1, "rate": 1, "argv": 1}, True),
    "other ID": (RunId("8", 1, True), NAMED, {"data": 1}, False),
    "other ID, unchanged": (RunId("8", 1, True), NAMED, {}, True),
    "same notebook kernel": (NAMED, NAMED, {"rate": 1}, False),
    "requeue": (slurm(), REQUEUED, {"script": 1, "data": 1, "argv": 1}, True),
    "resubmitted with the job's ID": (slurm(), NAMED, {"argv": 1}, True),
    "same allocation": (slurm(), slurm(), {"script": 1}, False),
    "same requeued allocation": (REQUEUED, REQUEUED, {"script": 1}, False),
    "other command of the job": (slurm(), REQUEUED, {"argv": 1, "rate": 1}, False),
    "array task": (slurm(**TASK), slurm(**TASK, RESTART_COUNT=2), {"data": 1}, True),
    "other array task": (
        slurm(**TASK | {"ARRAY_TASK_ID": 2}),
        slurm(**TASK, RESTART_COUNT=1),
        {"data": 1},
        False,
    ),
    "moved fold": (slurm(), NAMED, LOOP | {"data": 1, "data_outline": 1}, True),
    "other split": (slurm(), NAMED, LOOP | {"data": 1, "data_outline": 2}, False),
    "other trial": (slurm(), NAMED, LOOP | {"rate": 1}, False),
    "other path": (slurm(), NAMED, LOOP | {"rate": 1, "locations": ["the value of `rate`"]}, True),
    "earlier call has trained again": (slurm(), NAMED, SECOND, False),
}


@pytest.mark.parametrize(("first", "second", "changes", "is_used"), RESTARTS.values(), ids=RESTARTS)
def test_a_run_id_tells_a_restart_from_an_edit(first, second, changes, is_used):
    stored = {10: call("closed", run=first, data_outline=1)}
    assert restarted(call(run=second, **changes), stored) == [10] * is_used


def test_a_restart_tells_an_edited_statement_from_a_skipped_one():
    stored = {10: call("closed", run=slurm())._replace(identity=CallIdentity(statements=1))}
    assert restarted(call(run=NAMED, script=1), stored) == [10]
    assert restarted(call(run=NAMED, argv=1), stored) == []


def test_a_restart_uses_the_results_that_its_run_has_restored():
    first = call("closed")
    second = call(rate=1, run=slurm(), earlier_calls=[first.fingerprint.token])
    stored = {11: second._replace(identity=CallIdentity(statements=1), number=1), 10: first}
    assert restarted(call(run=REQUEUED, data=1), stored) == [10]
