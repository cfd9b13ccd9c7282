"""A worker with several GPUs can reduce tensors whose shapes change between steps."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(280)]
JOBS = {f"workers_{n}": {"workers": n, "arguments": {"gpu_host": True}} for n in (0, 2)}


@pytest.mark.parametrize("name", JOBS)
def test_a_whole_batch_metric_of_varying_lengths(jobs, name):
    assert jobs[name].common("found") == pytest.approx([jobs[name].common("expected")] * 2, 1e-5)
