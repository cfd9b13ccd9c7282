"""Optimizers with unusual states, and their options, with and without a slow worker."""

from typing import Any

import numpy as np
import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(560)

STEPS = 12
ROUNDS_WHERE_ACCUMULATED = 3

# Sums of two halves differ from the sum of a whole in the last bit of a float32. Adaptive
# optimizers divide small gradients by their own size, so that they end a few bits further apart.
SGD_LIKE = 1e-6
ADAPTIVE = 2e-5
# Gradients of float16 have 11 bits, and each half is rounded on its own.
# Adam divides by the size of gradients, and so makes steps of the size of its learning rate, 0.01,
# out of gradients that are nearly zero.
TOLERANCES = {"float16_adam": 2e-2}

# Classes with an unusual state, and one option of each kind.
ALL = [
    "class_Adafactor",
    "class_Muon",
    "accumulation_scaled_sgd",
    "float16_adam",
    "eager_accumulation_sgd",
    "embedding_accumulation_sgd",
    "clipnorm_sgd",
    "clipvalue_sgd",
]
# With a slow worker: those that do not update in every run.
WITH_SLOW_WORKER = ["accumulation_scaled_sgd", "eager_accumulation_sgd"]
NOTICE = "executes the whole training function"
NOT_YET = "because the optimizer has not applied an update yet"


def of(workers: int, backup_workers: int = 0) -> dict[str, Any]:
    arguments = {
        "only": WITH_SLOW_WORKER if backup_workers else ALL,
        "plain": not workers,
        "backup_workers": backup_workers,
        "pause_seconds": 0.1 * backup_workers,
    }
    return {"workers": workers, "arguments": arguments}


JOBS = {"plain": of(0), "all_needed": of(2), "one_slow": of(2, 1)}


@pytest.mark.parametrize("case", ALL)
def test_two_workers_end_as_one_process(
    case: str, plain: dict[str, Any], all_needed: JobResult
) -> None:
    for received in all_needed.each(case, "weights"):
        assert _difference(received, plain[case]["weights"]) <= _tolerance(case)
    _check_alike(case, all_needed)


@pytest.mark.parametrize("case", WITH_SLOW_WORKER)
def test_a_slow_worker_replays_and_ends_with_the_same_bits(case: str, one_slow: JobResult) -> None:
    _check_alike(case, one_slow)
    slow = one_slow.results[1][case]
    assert slow["replayed"] > 0
    assert slow["contributed"] + slow["late"] + slow["replayed"] == slow["rounds"]


def test_no_optimizer_of_keras_needs_the_whole_function(jobs: Jobs) -> None:
    for kind in ("all_needed", "one_slow"):
        for task, log in jobs[kind].logs.items():
            said = [line for line in log.splitlines() if NOTICE in line]
            # Without a graph, an optimizer that accumulates is known by its first update only.
            assert [line for line in said if not line.endswith(NOT_YET)] == [], task
            assert len(said) <= (kind == "one_slow"), task


@pytest.mark.parametrize("case", ["accumulation_scaled_sgd", "float16_adam"])
def test_losses_are_scaled(case: str, plain: dict[str, Any], all_needed: JobResult) -> None:
    assert plain[case]["scaled"] and all_needed.common(case, "scaled")


def _check_alike(case: str, job: JobResult) -> None:
    job.common(case, "weights_sha256")
    job.common(case, "optimizer_sha256")
    assert job.common(case, "finite")
    # Where a loss is scaled, every run has an exchange that tells whether gradients are finite.
    accumulated = "accumulation" in case
    assert job.common(case, "iterations") == (ROUNDS_WHERE_ACCUMULATED if accumulated else STEPS)
    scaled = job.common(case, "scaled")
    rounds = ROUNDS_WHERE_ACCUMULATED if accumulated and not scaled else STEPS
    assert job.common(case, "rounds") == rounds


def _tolerance(case: str) -> float:
    return TOLERANCES.get(case, SGD_LIKE if case.lower().endswith("sgd") else ADAPTIVE)


def _difference(received: list, expected: list) -> float:
    pairs = zip(received, expected, strict=True)
    return max(float(np.max(np.abs(np.subtract(a, b)), initial=0)) for a, b in pairs)
