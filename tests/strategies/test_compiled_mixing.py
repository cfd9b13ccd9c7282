"""The strategies that average models train with XLA, the default on GPUs, as they do without."""

import numpy as np
import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(400)


def job(strategy: str, **options: object) -> dict:
    return {"workers": 2, "arguments": {"strategy": strategy, "options": options}}


JOBS = {
    "model_averaging": job("ModelAveragingStrategy", learners_per_device=2),
    "async": job("AsyncStrategy"),
    "elastic_averaging": job("ElasticAveragingStrategy"),
    "gossip": job("GossipStrategy"),
}


@pytest.mark.parametrize("name", JOBS)
def test_compiled_steps_train_as_uncompiled_ones(jobs: Jobs, name: str) -> None:
    for found in jobs[name].results.values():
        xla, plain = found["xla"], found["plain"]
        assert xla["compiled"] and not plain["compiled"]
        assert np.abs(np.subtract(plain["end"], plain["start"])).max() > 0.05
        np.testing.assert_allclose(xla["end"], plain["end"], atol=1e-5)
        np.testing.assert_allclose(xla["inferred"], plain["inferred"], atol=1e-4)
        np.testing.assert_allclose(xla["loss"], plain["loss"], rtol=1e-4)
