"""What a step copies between the host and GPUs, for which CPU devices stand."""

import numpy as np
import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(400)

# A step computes, or it applies the stored results of a round that is over; each has its copies.
WAYS = 2
GRADIENTS = 4


JOBS = {
    "one by one": {"workers": 2, "arguments": {"devices": 2}},
    "all at once": {"workers": 2, "arguments": {"devices": 2, "as_gpus": True}},
    "one device": {"workers": 2, "arguments": {"devices": 1, "as_gpus": True}},
}


@pytest.mark.parametrize("name", ["one by one", "all at once"])
def test_gradients_leave_the_first_device_and_results_come_back_there(
    jobs: Jobs, name: str
) -> None:
    for copies in jobs[name].each("copies"):
        assert copies["gradients from 1 to 0"] == GRADIENTS
        assert copies["results from 0 to 1"] == WAYS * GRADIENTS
        assert not {"gradients from 2 to 0", "results from 0 to 2"} & copies.keys()


def test_gpus_add_all_gradients_in_one_operation(jobs: Jobs) -> None:
    for copies in jobs["all at once"].each("copies"):
        assert copies["all-reduces"] == 2 * (1 + WAYS)  # On each device: the sum, and each result.
        assert not {"gradients from 2 to 1", "gradients from 1 to 2"} & copies.keys()
    jobs["all at once"].common("weights_sha256")
    weights = (jobs[name].results[0]["weights"] for name in ("all at once", "one by one"))
    for one, other in zip(*weights, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-6)


def test_a_batch_is_on_the_device_before_its_step(jobs: Jobs) -> None:
    for copies in jobs["one device"].each("copies"):
        assert copies["gradients from 1 to 0"] == GRADIENTS
        assert copies["results from 0 to 1"] == WAYS * GRADIENTS
        # Only the scalar share of the batch comes from the host, where Python reads it.
        assert copies["inputs from 0 to 1"] == 1
    # With two devices, each needs both shares. Without prefetching, x and y would follow.
    for name, count in (("all at once", 2), ("one by one", 4)):
        for copies in jobs[name].each("copies"):
            assert copies["inputs from 0 to 1"] == copies["inputs from 0 to 2"] == count
