"""All workers of an asynchronous job resume from the chief's backup, without shared storage."""

import numpy as np
import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.slow

# Cases that are not named after a strategy use `AsyncStrategy`.
RESUMING = ["ElasticAveragingStrategy", "GossipStrategy", "new_job", "large"]
CASES = [*RESUMING, "late_worker", "damaged", "late_chief", "absent_chief"]
JOBS = {"all": {"workers": 2, "arguments": {"cases": CASES}}}


@pytest.mark.parametrize("case", [*RESUMING, "late_worker"])
def test_all_workers_resume_with_the_epoch_and_model(job: JobResult, case: str) -> None:
    expected = job.results[0][case]["before"]["kernel"]
    assert np.abs(expected).max() > 0.01
    for after in job.each(case, "after"):
        assert [start["epoch"] for start in after["starts"]] == [2], after
        np.testing.assert_allclose(after["kernel"], expected, atol=1e-6)


@pytest.mark.parametrize("case", RESUMING)
def test_workers_get_the_optimizer_state_but_their_own_seeds(job: JobResult, case: str) -> None:
    saved = job.results[0][case]["before"]["starts"][-1]
    (first,), (second,) = job.each(case, "after", "starts")
    assert first["optimizer"] == second["optimizer"] == saved["optimizer"]
    assert first["seed"] != second["seed"]


def test_the_file_of_a_model_checkpoint_keeps_its_weights(job: JobResult) -> None:
    result = job.results[0]["new_job"]
    assert result["saved"] == result["before"]["kernel"]


def test_a_worker_that_misses_the_backup_warns(job: JobResult) -> None:
    assert "has missed the chief's backup" in job.results[1]["late_worker"]["after"]["messages"]


def test_only_the_chief_writes_backups(job: JobResult) -> None:
    assert [file.parent.name for file in job.directory.glob("damaged-*/*.npz")] == ["damaged-0"]


def test_no_worker_trains_if_the_backup_is_damaged(job: JobResult) -> None:
    for result in job.each("damaged"):
        assert "no valid older one" in result["error"] and not result["starts"]


def test_a_chief_that_is_too_late_raises_and_keeps_the_backup(job: JobResult) -> None:
    chief, other = job.each("late_chief")
    assert "stopped waiting for the chief" in chief["error"]
    assert any((job.directory / "late_chief-0").iterdir())
    assert "without a backup" in other["messages"] and len(other["starts"]) == 3


def test_a_worker_that_sees_backups_does_not_start_without_the_chief(job: JobResult) -> None:
    assert "cannot tell whether to resume" in job.results[1]["absent_chief"]["error"]
