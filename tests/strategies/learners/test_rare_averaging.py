"""Model averaging with many steps between two rounds, on several workers."""

import pytest

from ...multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(400)

STEPS, PERIOD = 60, 25
# Two rounds in each fit, and one at its end.
ROUNDS = 6


def job(workers: int, **given: object) -> dict:
    arguments = {"steps": STEPS, "given": {"period": PERIOD, **given}}
    return {"workers": workers, "arguments": arguments}


JOBS = {"int8": job(2, compression="int8"), "slow": job(3)}
JOBS["slow"]["arguments"]["slow"] = True


def moves(hashes: list[str]) -> list[int]:
    """Returns after which steps the central model was another one than before."""
    return [i + 1 for i in range(1, len(hashes)) if hashes[i] != hashes[i - 1]]


def test_workers_have_one_central_model_that_moves_once_in_a_period(jobs: Jobs) -> None:
    job = jobs["int8"]
    hashes = job.common("hashes")
    assert len(hashes) == 2 * STEPS
    # Periods begin anew with the second fit, whose first step sees the round at the first's end.
    assert moves(hashes) == [25, 50, 61, 85, 110]
    first, second = job.common("ends")
    assert first == hashes[STEPS] and second not in hashes
    assert job.common("loss") < 4
    for found in job.results.values():
        # All go on from the central model.
        assert found["apart"] == [0.0]
        assert found["local"]["contributed"] == found["local"]["rounds"] == ROUNDS


def test_nobody_waits_for_a_worker_that_is_never_in_time(jobs: Jobs) -> None:
    job: JobResult = jobs["slow"]
    job.common("ends")
    assert job.common("loss") < 4
    slow = job.results[2]
    # It may be there when a fit ends, which takes no step.
    assert slow["local"]["contributed"] <= 2 and slow["local"]["rounds"] == ROUNDS
    # It leaves out what the others have done without it.
    assert slow["computed"] < STEPS
    for worker in (0, 1):
        assert job.results[worker]["local"]["replayed"] < ROUNDS
