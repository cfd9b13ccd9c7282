"""Resumed and restarted workers find the job's position in the input, or share a new pass."""

import importlib.util
import json

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(900)

COUNT, BATCH = 60, 4
# The number of batches in a pass.
PASS = COUNT // BATCH
SKIPPING = {"min_workers": 1, "skip_lost_examples": True}


def run(folder, cases, workers=2, **arguments):
    """Returns the log, and for each case the job's batches and those of one process."""
    launch = [
        "-m",
        "tf_syncdist.launch",
        f"--num_workers={workers}",
        f"--max_restarts={len(cases)}",
    ]
    flags = json.dumps({"directory": str(folder), "cases": cases, **arguments})
    with worker_slots.reserved(workers), Processes(folder, warns=["missing"]) as job:
        program = fork_server().proxy_for(PROGRAMS / "input_positions.py")
        job.start("job", [*launch, *program, flags], {"TF_SYNCDIST_ACCEPT_BACKUPS": "1"})
        job.wait(800, {})
    return job.text("job"), json.loads((folder / "batches.json").read_text())


def is_pass(batches):
    return sorted(sum(batches, [])) == list(range(COUNT))


def last_pass(batches):
    end = len(batches) // PASS * PASS
    return batches[end - PASS : end]


def test_resumed_workers(tmp_path):
    # test_seeking.py resumes many more pipelines, in one process.
    exact, hurried = ["executions", "generator"], ["errors 0", "generator 0"]
    py_datasets = ["own_generator", "short_threads"]
    log, results = run(tmp_path, [*exact, *py_datasets, *hurried], interrupts=[34, 42])
    batches, _ = results["short_threads"]
    assert len(batches) == 3 * PASS
    assert all(is_pass(batches[n : n + PASS]) for n in range(0, 3 * PASS, PASS))
    batches, _ = results["own_generator"]
    assert all(is_pass(batches[n : n + PASS]) for n in range(0, 6 * PASS, PASS))
    for case in exact:
        assert results[case][0] == results[case][1], case
    batches, expected = results["errors 0"]
    assert batches[:34] == expected[:34] and is_pass(batches[34 : 34 + PASS])
    batches, expected = results["generator 0"]
    assert batches == expected[:34] + expected[:26]
    for text in ("continues with a new pass", "continues after batch 0", "continues across epochs"):
        assert log.count(text) == 1, text
    assert "workers 0 and 1" not in log


@pytest.mark.parametrize(
    ("cases", "options"),
    [(["finite", "executions"], {}), (["repeat"], {"elastic": True})],
    ids=["default", "elastic"],
)
def test_a_restarted_worker_catches_up_although_input_limits_the_job(tmp_path, cases, options):
    # The survivor must keep training, or there would be nothing to catch up with.
    log, results = run(tmp_path, cases, options=options | SKIPPING)
    assert log.count("continuing with 1 of 2 workers") >= len(cases)
    for case, (batches, expected) in results.items():
        assert batches == expected, case
    assert "pass of its own" not in log


def test_a_restarted_worker_reads_the_jobs_data_in_its_order_or_is_refused(tmp_path):
    cases = ["threads", "files"]
    short = ["short_threads", "short_shuffled"]
    log, results = run(tmp_path, [*cases, *short, "counter"], options=SKIPPING)
    # A pass has an epoch of ten steps and one of five.
    threads, shuffled = (last_pass(results[case][0]) for case in short)
    assert is_pass(threads) and len(set(sum(shuffled[:10], []))) == 10 * BATCH
    for case in cases:
        assert is_pass(results[case][0][-PASS:]), case
    assert "leaves out the files that were added" in log
    assert "cannot join the running job, because its input yields other batches" in log
    assert "not restarting worker 1: it reads other data" in log


@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")
def test_a_restarted_worker_follows_the_shuffles_of_a_torch_loader(tmp_path):
    log, results = run(tmp_path, ["torch", "torch_unseeded"], options=SKIPPING)
    assert log.count("continuing with 1 of 2 workers") >= len(results)
    for case, (batches, _) in results.items():
        before, last = batches[-2 * PASS : -PASS], batches[-PASS:]
        assert is_pass(before) and is_pass(last) and before != last, case
    assert "different data" not in log and "cannot join" not in log


def test_all_workers_start_a_new_pass_if_a_restarted_one_cannot_skip(tmp_path):
    log, results = run(tmp_path, ["repeat 0"])
    for case, (batches, _) in results.items():
        starts = range(len(batches) - 2 * PASS, len(batches) - PASS)
        assert any(is_pass(batches[first : first + PASS]) for first in starts), case
    assert "worker 1 cannot reach its position" in log


def test_whole_batches_resume_within_an_epoch(tmp_path):
    cases, options = ["cached", "py_dataset"], {"whole_batches": True}
    _, results = run(tmp_path, cases, options=options, interrupts=[37, 44])
    for case, (batches, _) in results.items():
        assert len(batches) == 6 * PASS, case
        assert all(is_pass(batches[n : n + PASS]) for n in range(0, 6 * PASS, PASS)), case


def test_a_restarted_worker_finds_its_part_of_the_source_again(tmp_path):
    cases = ["cached", "executions", "py_dataset"]
    log, results = run(tmp_path, cases, options={"whole_batches": True})
    for case, (batches, _) in results.items():
        assert is_pass(last_pass(batches)), case
    assert "pass of its own" not in log


def test_whole_batches_of_a_py_dataset_last_for_the_epoch_with_a_backup_worker(tmp_path):
    options = {"whole_batches": True}
    log, results = run(
        tmp_path, ["py_dataset"], 3, backup_workers=1, options=options, interrupts=[-1]
    )
    assert len(results["py_dataset"][0]) == 6 * PASS
    assert "further training steps do nothing" not in log
