"""The decisions about a training input, without TensorFlow."""

import dataclasses
import subprocess
import sys

import pytest

from tf_syncdist.data.input_plan import (
    UNKNOWN_LENGTH,
    DatasetFacts,
    Division,
    FitInput,
    ReplayedInput,
    ReplicaLayout,
    plan_input,
)
from tf_syncdist.data.sources.batch_turns import BatchTurns

FIT, ARRAYS = FitInput(), FitInput(array_batches=7)
OWN_PYTHON = FitInput(python_batches=7, creates_own_batches=True, turns=BatchTurns(7, 0, 2, 2))
GPU = ReplicaLayout(2, ("/GPU:0", "/GPU:1"), has_gpus=True)


def plan(fit=FIT, length=7, **layout):
    return plan_input(DatasetFacts(length), fit, dataclasses.replace(GPU, **layout))


def test_the_plan_needs_no_tensorflow():
    code = "import sys, tf_syncdist.data.input_plan; assert 'tensorflow' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


@pytest.mark.parametrize(
    ("found", "division", "repeats"),
    [
        (plan(), Division.SLICE, False),
        (plan(ARRAYS, UNKNOWN_LENGTH), Division.SLICE, True),
        (plan(waits_for_all=False), Division.SLICE, True),
        (plan(None), Division.LOOP_SLICE, False),
        (plan(ARRAYS, whole_batches=True), Division.SLICE, True),
        (plan(OWN_PYTHON, UNKNOWN_LENGTH, whole_batches=True), Division.OWN_SOURCE, False),
        (plan(is_elastic=True), Division.PREPARED_IN_STEP, False),
        (plan(ARRAYS, is_elastic=True), Division.IN_STEP, True),
    ],
)
def test_how_a_finite_input_is_divided(found, division, repeats):
    assert (found.batches, found.division, found.repeats) == (7, division, repeats)
    assert division.value in str(found) and not found.agrees_on_end


@pytest.mark.parametrize(
    ("found", "replayed", "prefetches"),
    [
        (plan(), ReplayedInput.SKIPPED, True),
        (plan(length=-1), ReplayedInput.SKIPPED, True),
        (plan(waits_for_all=False), ReplayedInput.KEPT, False),
        (plan(length=UNKNOWN_LENGTH), ReplayedInput.READ, False),
        (plan(FitInput(steps_per_execution=2)), ReplayedInput.READ, False),
    ],
)
def test_only_batches_that_are_known_ahead_are_skipped_or_prefetched(found, replayed, prefetches):
    assert found.replayed == replayed
    assert bool(found.reading.prefetch_devices) == prefetches


@pytest.mark.parametrize("is_unsharded", [False, True])
def test_own_datasets_are_read_to_their_ends_except_by_legacy_keras(is_unsharded):
    data = DatasetFacts(7, is_per_worker=True, is_unsharded=is_unsharded)
    plan = plan_input(data, FIT, GPU)
    assert plan.is_open_ended and not plan.warning
    assert plan_input(data, FitInput(is_legacy=True), GPU).warning
    assert not plan_input(data, FitInput(steps_per_epoch=3), GPU).warning
