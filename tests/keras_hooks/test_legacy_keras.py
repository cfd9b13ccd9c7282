"""Legacy Keras (tf_keras) trains together, in custom loops and with `fit`."""

import re

import numpy as np
import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(300)

BACKUPS = {"backup_0": (2, 0), "backup_1": (3, 1)}


pytest.importorskip("tf_keras")  # The extra `legacy_keras` has it.
JOBS = {
    name: {"workers": workers, "arguments": {"backup_workers": backup}}
    for name, (workers, backup) in BACKUPS.items()
}


@pytest.fixture(params=BACKUPS)
def job(request: pytest.FixtureRequest, jobs: Jobs) -> JobResult:
    return jobs[request.param]


def test_workers_end_with_the_same_bits(job: JobResult) -> None:
    for place in ("loop", "arrays", "dataset"):
        job.common(place, "sha256")
    for place in ("arrays", "dataset"):
        for what in ("history", "evaluated", "predicted"):
            job.common(place, what)
        assert len(job.common(place, "predicted")) == 48


def test_a_loop_gives_what_one_process_does(job: JobResult) -> None:
    for found in job.each("loop"):
        np.testing.assert_allclose(found["weights"], found["expected"], rtol=1e-4)


def test_a_fit_gives_what_one_process_does(jobs: Jobs) -> None:
    found = jobs["backup_0"].results[0]["arrays"]
    expected = found["expected"]
    assert set(expected["history"]) == {"loss", "mae", "val_loss", "val_mae"}
    for name, values in expected["history"].items():
        np.testing.assert_allclose(found["history"][name], values, rtol=1e-4)
    for name in ("evaluated", "predicted"):
        np.testing.assert_allclose(found[name], expected[name], rtol=1e-3, atol=1e-5)


def test_a_late_worker_replays(jobs: Jobs) -> None:
    slow = jobs["backup_1"].results[1]["loop"]["report"]
    assert slow["rounds"] == 12
    assert slow["late"] + slow["replayed"] > 0


def test_one_worker_stops_all(job: JobResult) -> None:
    # With backup workers the others may have begun the next epoch when this one comes to say it.
    assert job.common("stopped_after") in (2, 3)
    assert job.common("trained_again") == 2


def test_a_loop_without_run_is_refused(job: JobResult) -> None:
    for message in job.each("no_run"):
        assert re.search(r"strategy\.run.*an optimizer of legacy Keras outside", message)
