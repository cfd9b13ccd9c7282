"""Model averaging with embeddings, whose first exchange has no changed rows."""

import numpy as np

JOBS = {"workers": {"workers": 2}}


def test_an_embedding_is_averaged_like_a_dense_layer(job):
    change = np.array(job.common("dense"))
    assert np.abs(change).max() > 0.01
    np.testing.assert_allclose(job.common("embedding"), change, atol=1e-5)
