"""Models of all kinds train as in plain Keras, in batches that workers cannot divide evenly."""

import numpy as np
import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(560)

# test_losses.py and test_loss_programs.py train the other kinds of steps in a fixed job.
FIXED = ("dice_compiled", "annealed", "adversaries", "decorated")
ON_THREE_WORKERS = ("by_weights", "pair")
ELASTIC = (
    "by_weights",
    "annealed",
    "by_itself",
    "adversaries",
    "pair",
    "decorated",
    "masked",
    "clipped",
    "float16",
    "compiled",
    "eager",
    "unknown_length",
    "mixed_rows",
    "loop",
    "eager_loop",
    "several_mapped_outputs",
)
CASES = {"elastic": ELASTIC, "fixed": FIXED, "three_workers": ON_THREE_WORKERS}
ALL = sorted({*FIXED, *ON_THREE_WORKERS, *ELASTIC})
JOBS = {
    "plain": {"workers": 0, "arguments": {"how": "plain", "cases": ALL}},
    "elastic": {"workers": 2, "arguments": {"how": "elastic", "cases": ELASTIC}},
    "fixed": {"workers": 2, "arguments": {"how": "fixed", "cases": FIXED}},
    "three_workers": {"workers": 3, "arguments": {"how": "fixed", "cases": ON_THREE_WORKERS}},
}


@pytest.mark.parametrize(("job", "case"), [(job, case) for job in CASES for case in CASES[job]])
def test_weights_and_logs_are_those_of_plain_keras(job: str, case: str, jobs: Jobs) -> None:
    expected, received = jobs["plain"].results[0][case], jobs[job].common(case)
    close = {"rtol": 1e-4, "atol": 2e-3 if case == "float16" else 1e-5}
    for ours, plain in zip(received["weights"], expected["weights"], strict=True):
        np.testing.assert_allclose(ours, plain, **close)
    assert received["history"].keys() == expected["history"].keys()
    for name, values in expected["history"].items():
        np.testing.assert_allclose(received["history"][name], values, err_msg=name, **close)
