"""A launched job fails rather than continue without a lost worker's contribution."""

import json

from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server


def test_min_workers_does_not_skip_a_lost_workers_examples(tmp_path):
    program = fork_server().proxy_for(PROGRAMS / "incomplete_results.py")
    launch = ["-m", "tf_syncdist.launch", "--num_workers=2"]
    with worker_slots.reserved(2), Processes(tmp_path, ["missing"]) as job:
        job.start("launcher", [*launch, *program, json.dumps({"directory": "."})], {})
        job.wait(200, {"launcher": 137})
    log = job.text("launcher")
    assert "MissingExamplesError" in log and "pass `skip_lost_examples=True`" in log, log
