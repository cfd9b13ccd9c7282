"""A `PyDataset` with loaders resumes within an epoch, and trains on each example once per pass."""

import pytest

from .test_counted_inputs import BATCHES, check_passes

pytestmark = pytest.mark.timeout(400)

PROGRAM = "counted_inputs.py"


def resuming(workers, start_method, *cases, **options):
    arguments = {"start_method": start_method, "cases": cases, "options": options}
    return {"workers": workers, "arguments": arguments | {"interrupt": BATCHES + 7}}


JOBS = {
    "alone": resuming(0, "forkserver", "processes, begin"),
    "sliced": resuming(2, "fork", "threads, begin", "processes, short epochs"),
    "whole": resuming(2, "fork", "processes, begin", "processes, short epochs", whole_batches=True),
}
RUNS = [(name, case) for name, job in JOBS.items() for case in job["arguments"]["cases"]]


@pytest.mark.parametrize(("name", "case"), RUNS)
def test_each_pass_uses_every_example_once(jobs, name, case):
    check_passes(jobs[name], case, has_same_batches=name != "whole")
    log = jobs[name].logs["worker 0"]
    assert log.count("resuming in epoch") == len(JOBS[name]["arguments"]["cases"])
