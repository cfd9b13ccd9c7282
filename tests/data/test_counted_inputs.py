"""With each form of input, a job trains on every example exactly once per pass."""

import importlib.util

import numpy as np
import pytest

from ..multi_worker.programs.counted_inputs import BATCH, BATCHES, COUNT, EPOCHS

pytestmark = pytest.mark.timeout(400)

HAS_TORCH = importlib.util.find_spec("torch") is not None
HAS_GRAIN = importlib.util.find_spec("grain") is not None
# Each case costs about three CPU seconds, so test_resumed_loaders.py has the other combinations.
FORKED = [
    *("arrays", "known length", "unknown length", "generator"),
    *("plain, end", "threads, begin", "processes, validation"),
    *["torch, processes"] * HAS_TORCH,
    *["grain"] * bool(HAS_GRAIN),
]
SPAWNED = ["one process, begin"]
JOBS = {
    method: {"workers": 2, "arguments": {"start_method": method, "cases": cases}}
    for method, cases in {"fork": FORKED, "spawn": SPAWNED}.items()
}
RUNS = [(name, case) for name, job in JOBS.items() for case in job["arguments"]["cases"]]


def check_passes(job, case, has_same_batches=True):
    uses = np.array(job.common(case, "uses"))
    assert uses.shape == (EPOCHS * BATCHES, COUNT)
    passes = uses.reshape(EPOCHS, BATCHES, COUNT)
    np.testing.assert_array_equal(passes.sum(1), np.ones((EPOCHS, COUNT)))
    for sizes in passes.sum(2) if has_same_batches else ():
        assert sorted(sizes) == [COUNT % BATCH] + [BATCH] * (BATCHES - 1)
    if "begin" in case or "end" in case:
        batches = [{tuple(batch) for batch in one} for one in passes]
        assert batches[0] != batches[1] != batches[2], "the loaders have missed a shuffle"


@pytest.mark.parametrize(("name", "case"), RUNS)
def test_each_pass_uses_every_example_once(jobs, name, case):
    check_passes(jobs[name], case)


@pytest.mark.parametrize("name", JOBS)
def test_no_loader_remains_and_no_worker_is_reported_to_read_other_data(jobs, name):
    assert jobs[name].each("loaders") == [0, 0]
    for log in jobs[name].logs.values():
        assert "different data" not in log and "Traceback" not in log
