"""A late worker's GPU applies stored results, and ends with the same bits as the other's."""

import pytest

from ..multi_worker.harness import JobResult
from .gpu_jobs import on_gpus

PROGRAM = "compiled.py"
JOBS = {"late": on_gpus(2, strategy="late", cases=["compiled"])}


@pytest.mark.slow
def test_a_late_worker_replays_steps(job: JobResult) -> None:
    assert job.common("compiled", "compiled") and job.results[1]["replayed"] > 0
    job.common("compiled", "sha256")
