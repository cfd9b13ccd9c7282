"""However gradients travel, training ends alike."""

from typing import Any

import numpy as np
import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(560)

GIVEN: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "bfloat16": ({"workers": 2}, {"compression": "bfloat16", "transport": "grpc"}),
    "in_order": ({"workers": 3}, {"deterministic": True}),
    "in_order_again": ({"workers": 3}, {"deterministic": True, "transport": "grpc"}),
}
JOBS = {
    name: job | {"arguments": {"strategy": strategy}} for name, (job, strategy) in GIVEN.items()
}
JOBS["in_order"]["arguments"]["measures"] = True
JOBS["plain"] = {"workers": 0, "arguments": {"plain": True}}


def _check(job: JobResult, plain: JobResult, tolerance: float) -> None:
    job.common("weights_sha256")
    expected = plain.results[0]
    for name in ("weights", "embedding", "loss"):
        for a, b in zip(job.common(name), expected[name], strict=True):
            np.testing.assert_allclose(a, b, rtol=tolerance, atol=tolerance)
    # Words that no example has keep their vectors, bit for bit.
    assert job.common("untouched") == expected["untouched"]


def test_compressed_gradients_end_nearly_there(jobs: Jobs) -> None:
    _check(jobs["bfloat16"], jobs["plain"], 2e-2)
    with pytest.raises(AssertionError):
        _check(jobs["bfloat16"], jobs["plain"], 1e-4)


def test_deterministic_jobs_end_with_the_same_bits_and_as_one_process(jobs: Jobs) -> None:
    first, second = jobs["in_order"], jobs["in_order_again"]
    assert first.common("weights_sha256") == second.common("weights_sha256")
    _check(first, jobs["plain"], 1e-4)


@pytest.mark.parametrize("option", ["global_clipnorm", "gradient_accumulation_steps"])
def test_only_rows_in_use_are_sent_whatever_keras_makes_of_gradients(
    jobs: Jobs, option: str
) -> None:
    table = 2000 * 8 * 4
    others = (48 * 16 + 16 + 16 + 1) * 4
    for sent in jobs["in_order"].each(f"sent_with_{option}"):
        assert others < sent < others + table / 10
