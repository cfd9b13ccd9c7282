"""Training on ragged and sparse tensors gives the weights of plain Keras."""

import numpy as np
import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(400)

EXACT = (
    "mean_and_segments",
    "nonlinear_loss",
    "sparse_lookup",
    "sparse_features",
    "fixed_width",
    "ragged_text",
    "flat_token_labels",
    "sparse_row_sums",
)
UNDIVIDED = {
    "padded": "pads to the longest example",
    "padded_text": "pads to the longest example",
    "token_labels": "ragged.py:",
    "batch_softmax": "combines different examples",
    "token_mean": "mixes the examples",
    "position_mean": "ragged.py:",
    "centered": "ragged.py:",
    "sparse_column_sums": "ragged.py:",
    "row_count": "combines different examples",
}
CASES = [*EXACT, *UNDIVIDED]
# An undivided step is the same mechanism for all causes.
COMPARED = [*EXACT, "token_mean"]
JOBS = {
    "plain": {"workers": 0, "arguments": {"plain": True, "cases": COMPARED}},
    "workers": {
        "workers": 2,
        "arguments": {"plain": False, "cases": CASES, "only_verdict": [*{*CASES} - {*COMPARED}]},
    },
}


@pytest.mark.parametrize("case", COMPARED)
def test_two_workers_train_as_one_process(case: str, jobs: Jobs) -> None:
    expected = jobs["plain"].results[0][case]
    assert expected["error"] is None, expected["error"]
    for received in jobs["workers"].each(case):
        assert received["error"] is None, received["error"]
        for ours, plain in zip(received["weights"], expected["weights"], strict=True):
            np.testing.assert_allclose(ours, plain, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("case", CASES)
def test_a_step_is_divided_unless_a_size_depends_on_the_replica(case: str, jobs: Jobs) -> None:
    messages = "\n".join(jobs["workers"].results[0][case]["warnings"])
    if case in UNDIVIDED:
        assert "computes the whole batch" in messages and UNDIVIDED[case] in messages
    else:
        assert not messages
