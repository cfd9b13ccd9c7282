"""A launched job fails rather than continue without a lost worker's contribution."""

import json

from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server


def test_neither_all_gather_nor_a_job_with_min_workers_leaves_out_a_lost_worker(tmp_path):
    program = fork_server().proxy_for(PROGRAMS / "incomplete_results.py")
    launch = ["-m", "tf_syncdist.launch", "--num_workers=2", "--max_restarts=1"]
    with worker_slots.reserved(2), Processes(tmp_path, ["missing"]) as job:
        job.start("launcher", [*launch, *program, json.dumps({"directory": "."})], {})
        job.wait(200, {"launcher": 137})
    log = job.text("launcher")
    assert "MissingExamplesError" in log and "pass `skip_lost_examples=True`" in log, log
    results = json.loads((tmp_path / "worker-0.json").read_text())
    assert results["after restart"] == [0, 1]
    assert "lacks the value of worker 1: worker 1 was killed" in results["error"]
