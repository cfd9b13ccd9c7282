"""The report says who waits for input."""

import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(300)

JOBS = {"one_reads_slowly": {"workers": 2}}


@pytest.mark.parametrize("case", ["fit", "several_steps", "loop"])
def test_only_the_worker_that_reads_slowly_waits_for_input(case: str, job: JobResult) -> None:
    for quick, slow in job.each(case):
        assert slow > max(0.4, 1.3 * quick)


def test_logs_name_it(job: JobResult) -> None:
    for worker, share in job.each("history"):
        assert worker == 1 and share > 0.3
