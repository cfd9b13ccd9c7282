"""Unequal shares give the result of plain Keras, whenever they are chosen and whatever fails."""

import json
import re

import numpy as np
import pytest

from ...multi_worker import comparison, worker_slots
from ...multi_worker.harness import PROGRAMS, Processes, fork_server, run_job

pytestmark = pytest.mark.timeout(600)

INPUTS = ["continued", "repeated", "unknown_length", "py_dataset", "executions", "generator"]
CHOSEN = [*INPUTS, "long_arrays", "long_prepared", "zipped"]
CASES = {
    "listed": ["inference", "arrays", "batch_statistics", "on_batch"],
    "auto": CHOSEN,
    "prioritized": ["long_prepared", "empty_piece"],
    "measured": ["inference"],
}


def job_of(cases, shares, workers=2, **arguments):
    options = {"worker_shares": shares, **arguments.pop("options", {})}
    return {"workers": workers, "arguments": {"cases": cases, "options": options, **arguments}}


JOBS = {
    "listed": job_of([*CASES["listed"], "refusals"], [0.5, 1 / 6, 1 / 3], workers=3),
    "auto": job_of(CASES["auto"], "auto", slow=0),
    "prioritized": job_of(
        [*CASES["prioritized"], "full_memory"],
        "auto",
        slow=1,
        prioritized=True,
        # Python code in the backward pass causes the lack of memory.
        options={"exact": False},
    ),
    "learned": job_of(["paused"], "auto", slow=1, learned=True),
    "measured": job_of(CASES["measured"], None, slow=0),
    "lost": job_of(["lost_worker"], [1, 3], options={"min_workers": 1})
    | {"statuses": {"worker 1": -9}},
    "plain": job_of(sorted({"lost_worker", "resumed"}.union(*CASES.values())), None, 0),
}


@pytest.mark.parametrize(("name", "case"), comparison.pairs(CASES))
def test_weights_and_logs_are_those_of_plain_keras(jobs, plain, name, case):
    comparison.assert_same_state(jobs[name], case, plain[case])
    comparison.assert_same_logs(jobs[name], case, plain[case])


def test_each_worker_computes_its_share(jobs):
    assert [sizes[0] for sizes in jobs["listed"].each("inference", "sizes")] == [6, 2, 4]
    assert jobs["listed"].each("inference", "batches") == [[12] * 3, [4] * 3, [8] * 3]


@pytest.mark.parametrize("case", CHOSEN)
def test_the_slow_worker_gets_less_and_the_job_logs_the_list(jobs, case):
    fast, slow = sorted(jobs["auto"].each(case), key=lambda own: own["is_slow"])
    assert fast["sizes"][0] > 6 > slow["sizes"][0]
    assert "by the workers' speeds" in jobs["auto"].results[0][case]["messages"]


def test_a_worker_without_memory_returns_to_the_size_that_worked(jobs):
    job = jobs["prioritized"]
    assert np.isfinite(job.common("full_memory", "weights")).all()
    assert job.each("full_memory", "sizes") == [[6] * 3] * 2
    messages = "".join(job.each("full_memory", "messages"))
    assert re.search(r"run out of memory with \d+ examples per device, and its step", messages)
    assert "worker_shares=[1, 1]" in messages
    assert job.common("full_memory", "updates") == 2 * 20 and "diverged" not in messages


def test_a_repeated_step_counts_once_in_the_metrics(jobs):
    job = jobs["prioritized"]
    assert set(job.common("full_memory", "logs")["steps"]) == {20}


def test_a_pause_costs_no_example(jobs):
    uses = np.reshape(jobs["learned"].common("paused", "uses"), (50, 12))
    fast, slow = jobs["learned"].each("paused", "size")
    assert slow < fast and (uses == 1).all()
    assert "with worker 1 again" in jobs["learned"].results[0]["paused"]["messages"]


def test_a_slow_worker_validates_evaluates_and_predicts_less(jobs):
    for slow, fast in zip(*jobs["measured"].each("inference", "batches"), strict=True):
        assert slow + fast == 24 and slow < 12


def test_input_and_loops_that_need_equal_parts_are_refused(jobs):
    errors = jobs["listed"].results[0]["refusals"]["errors"]
    for error, what in zip(errors, ["auto-shard", "has distributed", "custom loop"], strict=True):
        assert what in error and "Remove `worker_shares`" in error


def test_the_others_take_the_largest_share(jobs, plain):
    comparison.assert_same_state(jobs["lost"], "lost_worker", plain["lost_worker"])
    messages = jobs["lost"].common("lost_worker", "messages")
    assert "without worker 1" in messages


def test_a_job_resumes_with_other_shares(plain, tmp_path):
    backups, killed = str(tmp_path / "backups"), {"worker 0": -9, "worker 1": -9}
    first = job_of(["resumed"], [3, 1], backups=backups, stops_in=3)
    run_job("worker_shares.py", tmp_path, statuses=killed, **first)
    job = run_job("worker_shares.py", tmp_path, **job_of(["resumed"], [1, 2], backups=backups))
    assert "resuming" in job.results[0]["resumed"]["messages"]
    comparison.assert_same_state(job, "resumed", plain["resumed"])


def test_a_restarted_worker_adopts_the_measured_shares(tmp_path):
    arguments = job_of(["rejoining"], "auto", slow=0, directory=str(tmp_path))["arguments"]
    program = fork_server().proxy_for(PROGRAMS / "worker_shares.py")
    command = ["-m", "tf_syncdist.launch", "--num_workers=2", "--max_restarts=1", *program]
    with worker_slots.reserved(2), Processes(tmp_path, warns=["missing"]) as processes:
        processes.start("launcher", [*command, json.dumps(arguments)], {})
        processes.wait(400, {})
    result = json.loads((tmp_path / "worker-1.json").read_text())["rejoining"]
    assert result["last_step"] == [1] * 12 and result["size"] > 6
