"""With a backup worker nobody waits for the slow one, and all end with the same bits."""

import re

import pytest

from tf_syncdist.cluster.ports import reserve_ports

from ..multi_worker.harness import JobResult, run_job

pytestmark = [pytest.mark.core, pytest.mark.timeout(260)]

WORKERS = 3
SLOW = 2
FAST = (0, 1)
DELAY_SECONDS = 0.4
EPOCHS = 4  # Two, and of the second fit's five again two.
STEPS = 20
ROUNDS = EPOCHS * STEPS


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> JobResult:
    arguments = {"slow": SLOW, "delay_seconds": DELAY_SECONDS, "token": "t" * 20}
    with reserve_ports(1) as (page,):
        return run_job(
            "stragglers.py",
            tmp_path_factory.mktemp("stragglers"),
            workers=WORKERS,
            ps=1,
            ps_runs_program=True,
            arguments={"status_port": page, **arguments},
        )


def test_workers_end_with_the_same_bits(job: JobResult) -> None:
    job.common("weights_sha256")
    job.common("optimizer_sha256")
    # Those of batch normalization are averaged at the end of each epoch.
    job.common("statistics_sha256")


def test_every_round_of_every_worker_is_counted(job: JobResult) -> None:
    for index, local in enumerate(job.each("local")):
        assert (local["worker"], local["num_workers"]) == (index, WORKERS)
        assert local["rounds"] == ROUNDS
        assert local["contributed"] + local["late"] + local["replayed"] == ROUNDS
        assert local["missed"] == 0
    slow = job.results[SLOW]["local"]
    assert slow["late"] + slow["replayed"] > ROUNDS / 2
    # Each slice has two workers. Where slices of a round have different ones, some workers are in a
    # part of it only.
    partly = sum(worker["partly_used"] for worker in job.common("report")["workers"])
    contributed = sum(local["contributed"] for local in job.each("local"))
    assert 2 * ROUNDS - partly <= contributed <= 2 * ROUNDS


def test_the_report_agrees_with_each_worker(job: JobResult) -> None:
    report = job.common("report")
    assert report["rounds"] == ROUNDS
    for reported, local in zip(report["workers"], job.each("local"), strict=True):
        for name in ("worker", "contributed", "late", "replayed", "missed"):
            assert reported[name] == local[name]


def test_the_chief_prints_the_report(job: JobResult) -> None:
    text = job.common("report_text")
    assert re.search(rf"worker {SLOW} took part in \d+ of .*, was too late for", text)
    assert text in job.logs["worker 0"]
    assert not any("took part in" in job.logs[f"worker {w}"] for w in (1, 2))


def test_a_straggler_is_not_reported_as_lost(job: JobResult) -> None:
    assert not any("a worker was lost" in log for log in job.logs.values())


def test_fast_workers_do_not_wait(job: JobResult) -> None:
    # A worker replays a round that had closed before it began its step, so the others were ahead.
    assert job.results[SLOW]["local"]["replayed"] >= EPOCHS
    for worker in FAST:
        assert job.results[worker]["local"]["contributed"] > ROUNDS / 2


def test_the_slow_worker_ends_soon_after_the_others(job: JobResult) -> None:
    ends = job.each("trained_at")
    # With all its own steps it would take more than 30 s longer.
    assert max(ends) - min(ends) < 25


def test_the_logs_of_epochs_are_the_same_everywhere(job: JobResult) -> None:
    first, second = job.common("histories")
    for history in (first, second):
        assert set(history) == {"loss", "accuracy", "val_loss", "val_accuracy"}
        assert [len(v) for v in history.values()] == [2] * 4
    assert second["val_loss"][-1] < first["val_loss"][0]


def test_every_epoch_has_the_announced_number_of_batches(job: JobResult) -> None:
    assert job.common("announced") == [STEPS] * EPOCHS
    assert job.common("seen") == [STEPS] * EPOCHS


def test_one_worker_alone_evaluates_and_predicts_everything(job: JobResult) -> None:
    worker = job.results[1]
    assert worker["evaluated"]["loss"] == pytest.approx(worker["full_loss"], rel=1e-4)
    assert worker["evaluated"]["accuracy"] == pytest.approx(worker["full_accuracy"], rel=1e-4)
    assert worker["predicted_shape"] == [630, 4]
    assert worker["predicted_difference"] < 1e-5
    # The last epoch's validation has read everything too, with the weights of its end.
    (history,) = job.common("histories")[1:]
    assert history["val_loss"][-1] == pytest.approx(worker["full_loss"], rel=1e-4)


def test_the_chief_alone_saves_a_model_that_loads(job: JobResult) -> None:
    assert job.results[0]["loaded_difference"] < 1e-5


def test_logs_have_no_warnings_and_one_progress_bar(job: JobResult) -> None:
    for task, log in job.logs.items():
        # What TensorFlow's C++ code prints when it is imported cannot be turned off.
        lines = [line for line in log.splitlines() if "absl::InitializeLog" not in line]
        assert [line for line in lines if "warning" in line.lower()] == [], task
        assert "out of data" not in log and "\x1b" not in log, task
        assert (f"{STEPS}/{STEPS}" in log) == (task == "worker 0"), task


def test_the_page_tells_who_is_slow(job: JobResult) -> None:
    status = job.results[0]["status"]
    assert SLOW in status["verdict"]["slow"]
    assert [w["place"] for w in status["workers"]] == ["here"] * 3
    assert status["received_bytes"] > 0
    assert status["cutoff"]["policy"] == "BackupWorkers(b=1)"
    assert "<html" in job.results[0]["page"] and job.results[0]["healthz"] == "ok\n"
    assert "the status page is at http://127.0.0.1:" in job.logs["ps 0"]


def test_the_page_agrees_with_the_report(job: JobResult) -> None:
    report, status = job.common("report"), job.results[0]["status"]
    assert status["rounds"] == ROUNDS == len(status["last_rounds"]["round"])
    for said, reported in zip(status["workers"], report["workers"], strict=True):
        for name in ("contributed", "late", "replayed", "missed"):
            assert said[name] == reported[name]
        letters = [said["outcomes"].count(letter) for letter in "clr"]
        assert letters == [said["contributed"], said["late"], said["replayed"]]


def test_the_logs_have_the_numbers_of_the_job(job: JobResult) -> None:
    logged = job.results[0]["logged"]
    assert [len(slowest) for slowest in job.each("slowest")] == [2] * WORKERS == [len(logged)] * 3
    for line in logged:
        assert float(line["job_rounds_per_second"]) > 0
        assert float(line["job_gradients_per_round"]) <= 2
