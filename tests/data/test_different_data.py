"""Workers whose data or vocabularies differ."""

from pathlib import Path

import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(260)


def test_a_difference_is_said_unless_it_is_wanted(tmp_path: Path) -> None:
    statuses = {"worker 0": 1, "worker 1": 1}
    job = run_job("different_data.py", tmp_path, workers=2, statuses=statuses)

    # The first worker names each cause once, and no sooner than there is something to tell.
    lines = [i for i in job.logs["worker 0"].splitlines() if i.startswith("tf_syncdist: ")]
    before, said, said_later, of_arrays, after = lines[:5]
    assert "floating-point values differ" in of_arrays
    assert "now the same words have other numbers" in before
    assert "workers 0 and 1 prepare the same examples differently" in said
    assert "workers 0 and 1 read different data" in said_later
    assert "now the end of that" in after
    assert job.common("normalized"), "Normalization uses the statistics of worker 0"
    for task, log in job.logs.items():
        error = next(i for i in log.splitlines()[::-1] if "ModelMismatchError" in i)
        assert "what learned has learned by `adapt` is" in error, task
        assert "on worker 0 and" in error, task
