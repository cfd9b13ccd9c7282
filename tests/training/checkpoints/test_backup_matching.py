"""Each `fit` call finds its own checkpoints in a directory that serves the whole script."""

import pytest

from tf_syncdist.training.checkpoints.backup_matching import BackupOwner, CallIdentity, match


def fold(index, number=None, is_closed=False, **changes):
    identity = CallIdentity(loops=index, data=index)._replace(**changes)
    return BackupOwner(identity, index if number is None else number, is_closed)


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
def test_a_call_gets_its_own_training(call, stored, expected):
    assert match(call, stored) == expected


def test_a_trial_does_not_resume_one_that_this_run_has_pruned():
    assert match(fold(0, model=9), {10: fold(0)}, opened=[10]) == ([], [], [])
    assert match(fold(0), {10: fold(0)}, opened=[10]) == ([10], [], [])
