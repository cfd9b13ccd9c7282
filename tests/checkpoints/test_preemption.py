"""SIGTERM makes a job with `BackupAndRestore` save its last step before it exits."""

import dataclasses
import functools
import importlib.util
import time
from pathlib import Path

import pytest

from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.checkpoint import Checkpoint

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(900)

TERMINATED = 143


def run(directory, workers=2, terminated=(), **arguments):
    directory.mkdir()
    arguments = {"cases": ["arrays"], "seed": 3, "backup": {"grace_seconds": 120}} | arguments
    statuses = {f"worker {worker}": TERMINATED for worker in terminated}
    return run_job("resume.py", directory, workers=workers, arguments=arguments, statuses=statuses)


def checkpoints_in(folder):
    return [Checkpoint.from_bytes(file.read_bytes()) for file in sorted(folder.iterdir())]


def positions(folder):
    return [(backup.epoch, backup.step) for backup in checkpoints_in(folder)]


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    @functools.cache
    def sha256(workers):
        return run(tmp_path_factory.mktemp("whole") / "job", workers).common("arrays", "sha256")

    return sha256


# By the number of workers: the epoch and step of each signal, and the step that is then saved.
SIGNALS = {1: [(0, 0, 1), (1, 4, 5)], 2: [(0, 0, 1), (0, "validation", 5)]}


@pytest.mark.parametrize("workers", SIGNALS)
def test_a_job_that_is_preempted_repeatedly_ends_with_the_same_bits(
    tmp_path, workers, uninterrupted
):
    expected = uninterrupted(workers)
    shared = {"backups": str(tmp_path)}
    for epoch, step, saved in SIGNALS[workers]:
        signal = {"epoch": epoch, "step": step}
        job = run(tmp_path / f"{epoch}-{step}", workers, range(workers), signal=signal, **shared)
        assert "received SIGTERM and saved" in job.logs["worker 0"]
        assert not any("continuing with" in log or "\x1b" in log for log in job.logs.values())
        assert "".join(job.logs.values()).count(f"Epoch {epoch + 1}/3") == 1
        assert positions(tmp_path / "arrays") == [(epoch, saved)]
    assert run(tmp_path / "rest", workers, **shared).common("arrays", "sha256") == expected


def test_workers_that_notice_their_signals_apart_end_with_the_same_bits(tmp_path, uninterrupted):
    # Either worker could continue alone.
    shared = {"backups": str(tmp_path), "options": {"min_workers": 1}}
    run(tmp_path / "start", terminated=range(2), signal_in_save=True, **shared)
    ((epoch, step),) = positions(tmp_path / "arrays")
    assert epoch == 1 and step >= 1

    # A worker that leaves during validation stays in the backup of the epoch.
    signals = [
        {"epoch": 1, "step": "validation", "workers": [1]},
        {"epoch": 2, "step": 0, "workers": [0]},
    ]
    second = run(tmp_path / "second", terminated=range(2), signals=signals, **shared)
    assert "took part" not in second.logs["worker 0"]
    assert positions(tmp_path / "arrays") == [(2, 0)]
    rest = run(tmp_path / "rest", backups=str(tmp_path))
    assert rest.common("arrays", "sha256") == uninterrupted(2)


def test_the_others_take_the_examples_if_one_worker_is_preempted(tmp_path):
    arguments = {
        "signal": {"epoch": 0, "step": 1, "workers": [2]},
        "backup": {"grace_seconds": 120, "keep": 100, "delete_checkpoint": False},
        "options": {"min_workers": 1},
        "cases": ["callbacks"],
    }
    job = run(tmp_path / "job", 3, [2], **arguments)
    assert job.common("callbacks", "iterations") == 15
    assert "without worker 2" in job.logs["worker 0"] and "left out" not in job.logs["worker 0"]
    assert positions(tmp_path / "job" / "callbacks")[0] in [(0, 3), (0, 4)]


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.mark.parametrize("loader", ["py_dataset", "torch"])
def test_a_job_saves_although_its_loaders_are_signaled_too(tmp_path, loader):
    if loader == "torch" and not importlib.util.find_spec("torch"):
        pytest.skip("needs torch")
    statuses = dict.fromkeys(["worker 0", "worker 1"], TERMINATED)
    arguments = {"loader": loader}
    job = run_job(
        "signaled_loaders.py", tmp_path, workers=2, arguments=arguments, statuses=statuses
    )
    assert "received SIGTERM and saved" in job.logs["worker 0"]
    assert not any("Traceback" in log for log in job.logs.values())
    ((epoch, step),) = positions(tmp_path / "backups")
    assert epoch == 0 and step > 27
    loaders = [file.suffix[1:] for file in tmp_path.glob("loader.*")]
    assert len(loaders) >= 2
    deadline = time.monotonic() + 30
    while any(map(is_running, loaders)):
        assert time.monotonic() < deadline, "a loader has outlived its worker"
        time.sleep(0.1)


@pytest.fixture(scope="module")
def timed_checkpoints(tmp_path_factory):
    backup = {"save_seconds": 1e-6, "keep": 100, "delete_checkpoint": False}
    job = run(tmp_path_factory.mktemp("timer") / "job", cases=["accumulation"], backup=backup)
    return checkpoints_in(job.directory / "accumulation")


def test_a_timer_saves_within_an_epoch(timed_checkpoints):
    assert any(checkpoint.step for checkpoint in timed_checkpoints)
    assert all(len(checkpoint.local) == 2 for checkpoint in timed_checkpoints)


def test_a_job_warns_if_it_resumes_from_a_backup_that_lacks_a_worker(tmp_path, timed_checkpoints):
    whole = next(checkpoint for checkpoint in timed_checkpoints if checkpoint.step)
    partial = dataclasses.replace(whole, local={0: whole.local[0]})
    BackupDirectory(tmp_path / "accumulation", keep=1).save(partial)
    job = run(tmp_path / "rest", cases=["accumulation"], backups=str(tmp_path))
    assert "only 1 of 2 workers took part" in job.logs["worker 0"]
