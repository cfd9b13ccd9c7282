"""Training on ragged and sparse tensors gives the weights of plain Keras, or a warning."""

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
    "token_mean",
    "sparse_row_sums",
)
WARNED = {
    "padded": "pads to the longest example",
    "padded_text": "pads to the longest example",
    "token_labels": "the loss may differ",
    "batch_softmax": "combines different examples",
    "position_mean": "the loss may differ",
    "centered": "the loss may differ",
    "sparse_column_sums": "the loss may differ",
    "row_count": "combines different examples",
}
JOBS = {
    "plain": {"workers": 0, "arguments": {"plain": True, "cases": EXACT}},
    "workers": {
        "workers": 2,
        "arguments": {"plain": False, "cases": [*EXACT, *WARNED], "warned": [*WARNED]},
    },
}


@pytest.mark.parametrize("case", EXACT)
def test_two_workers_train_as_one_process(case: str, jobs: Jobs) -> None:
    expected = jobs["plain"].results[0][case]
    assert expected["error"] is None, expected["error"]
    for received in jobs["workers"].each(case):
        assert received["error"] is None, received["error"]
        assert not received["warnings"], "\n".join(received["warnings"])
        for ours, plain in zip(received["weights"], expected["weights"], strict=True):
            np.testing.assert_allclose(ours, plain, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("case", WARNED)
def test_a_size_that_depends_on_the_replica_gets_a_warning(case: str, jobs: Jobs) -> None:
    chief = jobs["workers"].results[0][case]
    assert chief["error"] is None, chief["error"]
    assert WARNED[case] in "\n".join(chief["warnings"])
