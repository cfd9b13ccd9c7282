"""Files of callbacks that all workers were given: worker 0 writes them, whole, and all can read."""

import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(560)

FILES = ["1/last.weights.h5", "2/last.weights.h5", "3/last.weights.h5", "best.keras", "log.csv"]
PARTS = ["trained", "listed", "restored"]
JOBS = {
    "sync": {"parts": PARTS},
    "model_averaging": {"parts": PARTS[:1]},
    "async": {"parts": PARTS[:1]},
}


JOBS = {name: {"workers": 2, "arguments": {"strategy": name, **job}} for name, job in JOBS.items()}


@pytest.fixture(scope="module", params=JOBS)
def job(request: pytest.FixtureRequest, jobs: Jobs) -> JobResult:
    return jobs[request.param]


def test_a_common_path_has_worker_0s_files_and_each_own_path_its_workers(job: JobResult) -> None:
    assert job.common("common") == FILES
    assert job.common("own") == FILES
    for log in ("common_log", "own_log"):
        assert job.common(log) == ["0", "1", "2"]


def test_callbacks_decide_and_show_the_same_whether_they_write_or_not(job: JobResult) -> None:
    assert job.common("decides")
    (path,) = job.common("log_path")
    assert path.endswith("log.csv")


@pytest.mark.parametrize("name", ["sync", "model_averaging"])
def test_every_worker_can_read_the_last_file_after_a_fit(name: str, jobs: Jobs) -> None:
    assert jobs[name].common("whole") == 2
    jobs[name].common("loaded")


def test_lists_of_callbacks_and_later_fits_do_as_well(jobs: Jobs) -> None:
    assert jobs["sync"].common("listed_log") == ["0", "1", "2"]


def test_backups_of_keras_restore_all_workers_if_worker_0_has_them(jobs: Jobs) -> None:
    for name in ("backup_common", "backup_own"):
        found = jobs["sync"].common(name)
        assert found["left"] == ["latest.weights.h5", "training_metadata.json"]
        assert found["begun"] == [2, 3]
        assert found["gone"]
