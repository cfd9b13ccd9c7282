"""Mistakes with the strategies in which nobody waits end in an error that tells what to do."""

import re

import pytest

from ...multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(300)

JOBS = {
    "gossip": {"ps": 1, "workers": 2, "environment": {"TF_SYNCDIST_TOKEN": "a-secret-of-the-test"}}
}
ARGUMENTS = {
    "period_0": r"`period`.*positive integer.*Received: period=0\. Use 1",
    "period_half": r"`period`.*Received: period=1\.5",
    "moving_rate_0": r"`moving_rate` must be above 0 and below 1.*Received: moving_rate=0\.0",
    "moving_rate_1": r"`moving_rate`.*Received: moving_rate=1\.0",
    "moving_rate_text": r"`moving_rate`.*Received: moving_rate='fast'",
    "mode": r"`mode` must be one of \('pull', 'push'\)\. Received: mode='pool'",
    "partners_without_itself": r"worker itself.*partners=\[0\] on worker 1\. Add 1 to the list",
    "partners_out_of_range": r"workers from 0 to 1\. Received: partners=\[1, 2\]",
    "partners_negative": r"workers from 0 to 1\. Received: partners=\[1, -1\]",
    "partners_none": r"\"uniform\", or a list of workers.*Received: partners=\[\]",
    "partners_text": r"\"uniform\", or a list of workers.*Received: partners='ring'",
    "partners_number": r"\"uniform\", or a list of workers.*Received: partners=1",
    "partner_timeout": r"`partner_timeout_seconds` must be above 0.*=0\.",
    "staleness_negative": r"`max_staleness`.*non-negative.*None.*Received: max_staleness=-1",
    "staleness_half": r"`max_staleness`.*Received: max_staleness=1\.5",
    "no_run": r"applied inside `strategy\.run`.*Received: an update by the optimizer 'sgd",
    "jit_compile_in_loop": r"tf\.function\(jit_compile=True\)\. Remove jit_compile",
}
SAME = r"Expected every worker to use the same `strategy`: \"GossipStrategy"
OTHERS = {
    "push": SAME + r"\(mode='pull', period=1\)\".*mode='push'",
    "other_period": SAME + r"\(mode='pull', period=1\)\".*period=2",
    "averaging": SAME + r".*Received: strategy='ModelAveragingStrategy\(",
    "other_token": r"token",
}


def test_arguments_that_cannot_be(job: JobResult) -> None:
    found = job.results[1]
    for name, pattern in ARGUMENTS.items():
        assert found[name]["kind"] == "ValueError", found[name]
        assert re.search(pattern, found[name]["message"]), found[name]
        assert found[name]["seconds"] < 25


def test_a_worker_that_is_given_something_else_is_refused(job: JobResult) -> None:
    for name, pattern in OTHERS.items():
        found = job.results[1][name]
        assert found["kind"] in ("ServiceError", "CredentialsError"), found
        assert re.search(pattern, found["message"]), found
        assert found["seconds"] < 50
    # Worker 0 has noticed nothing, and both have trained together.
    assert job.results[1]["mixed"]["own"] > 0
    assert "refused" not in job.logs["worker 0"]


def test_a_program_that_goes_to_and_fro_between_models_is_refused(job: JobResult) -> None:
    found = job.results[1]["to_and_fro"]
    # TensorFlow wraps what is raised in a loop of the program's own.
    assert found["kind"] == "InvalidArgumentError", found
    assert re.search(r"alternate.*kernel.*Update all variables in one", found["message"]), found
