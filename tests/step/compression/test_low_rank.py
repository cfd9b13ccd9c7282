"""Real jobs with low-rank compression, and the report that recommends it."""

import json

import numpy as np
import pytest

from ...multi_worker import comparison
from ...multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(500)

FEATURES = ["xla_executions", "eager", "loss_scaling"]
COMPARED = [*FEATURES, "table", "changed_gradients"]
ON_DEVICES = ["accumulation"]
SLOW_LINK = {"compression": None, "transport": "tcp", "limit_gbps": 0.008}
JOBS = {
    "workers": {"workers": 2, "arguments": {"cases": [*COMPARED, "resumed", "rolled_back"]}},
    "devices": {"workers": 2, "arguments": {"cases": ON_DEVICES, "gpu_host": True}},
    "backup": {"workers": 3, "arguments": {"cases": ["straggler"], "backup_workers": 1}},
    "slow_link": {"workers": 2, "arguments": {"cases": ["slow_link"], "options": SLOW_LINK}},
    "plain": {"workers": 0, "arguments": {"cases": [*COMPARED, *ON_DEVICES]}},
}


def assert_close_to_plain_keras(job, plain, case):
    # The factors are rounded to 10 bits, and the weights change by about 0.05.
    np.testing.assert_allclose(job.common(case, "weights"), plain[case]["weights"], atol=3e-4)


@pytest.mark.parametrize(
    ("name", "case"), comparison.pairs({"workers": FEATURES, "devices": ON_DEVICES})
)
def test_gradients_of_low_rank_are_sent_as_factors_and_lose_nothing(jobs, plain, name, case):
    assert_close_to_plain_keras(jobs[name], plain, case)
    assert jobs[name].common(case, "sent")[-2:] == [32 * 4, 24 * 4 + 24 + 24 + 1]
    assert not comparison.warnings_of(jobs[name], case)


def test_a_table_is_sent_by_rows_beside_compressed_gradients(job, plain):
    assert_close_to_plain_keras(job, plain, "table")
    assert job.common("table", "sent")[0] == 32 * 4


def test_a_step_that_changes_its_gradients_sends_them_whole_and_says_so(job, plain):
    assert_close_to_plain_keras(job, plain, "changed_gradients")
    (warning,) = comparison.warnings_of(job, "changed_gradients")
    assert "sent without low-rank compression" in warning


def test_a_resumed_job_starts_with_empty_error_buffers_and_says_so(job):
    assert job.common("resumed", "states") == [True, False]
    assert "do not contain the error buffers" in job.results[0]["resumed"]["messages"]
    assert job.common("resumed", "weights") and job.common("resumed", "error") < 1e-4


def test_a_rollback_empties_the_error_buffer_but_an_assignment_in_every_step_does_not(job):
    assert job.common("rolled_back", "error") < 1e-4 and job.common("rolled_back", "has_error")
    (warning,) = comparison.warnings_of(job, "rolled_back")
    assert "repeatedly assigns weights" in warning


def test_a_late_worker_replays_to_the_same_bits(jobs):
    job = jobs["backup"]
    assert job.common("straggler", "weights") and job.common("straggler", "error") < 1e-2
    assert job.results[2]["straggler"]["replayed"] > 0
    messages = "".join(job.each("straggler", "messages"))
    assert "diverged" not in messages and "whole training function" not in messages


def test_a_restarted_worker_rejoins_with_the_same_bits(tmp_path):
    arguments = {"directory": str(tmp_path), "cases": ["restarted"], "options": {"min_workers": 1}}
    script = [*fork_server().proxy_for(PROGRAMS / "low_rank.py"), json.dumps(arguments)]
    launch = ["-m", "tf_syncdist.launch", "--num_workers=2", "--max_restarts=1"]
    with Processes(tmp_path, warns=["missing"]) as processes:
        processes.start("launcher", [*launch, *script], {})
        processes.wait(450, {})
    files = (tmp_path / f"worker-{worker}.json" for worker in range(2))
    chief, restarted = (json.loads(file.read_text())["restarted"] for file in files)
    assert chief["weights"] == restarted["weights"] and chief["error"] < 1e-4
    assert "from a peer" in restarted["messages"] and "diverged" not in restarted["messages"]


def test_the_report_recommends_compression_on_a_slow_link(jobs):
    log = jobs["slow_link"].logs["worker 0"]
    assert "communication takes" in log and "one worker alone would be faster" in log
    assert 'compression="low_rank" would send 0.0184 instead of 1.05 MB' in log
    assert jobs["slow_link"].results[0]["slow_link"]["compute_seconds"] >= 0.1
