"""`del model` frees a trained model, its optimizer and their variables."""

import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(600)

# Keras builds a compiled metric while it traces a step. TensorFlow then adds its variables to a
# collection of the default graph, under any mirrored strategy.
IN_DEFAULT_GRAPH = {"mean_absolute_error/total", "mean_absolute_error/count"}


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [
        ("SyncReplicasStrategy", 0),
        ("SyncReplicasStrategy", 2),
        ("ModelAveragingStrategy", 2),
        ("AsyncStrategy", 2),
        ("GossipStrategy", 2),
        ("ElasticAveragingStrategy", 2),
    ],
)
def test_a_deleted_model_is_freed(tmp_path, strategy, workers):
    # Only a single process takes another path through `fit` if it has no backups.
    cases = ["backup"] if workers else ["plain", "backup"]
    arguments = {"strategy": strategy, "cases": cases}
    job = run_job("freed_models.py", tmp_path, workers=workers, arguments=arguments)
    for case in cases:
        for alive in job.each(case):
            assert set(alive) <= IN_DEFAULT_GRAPH, case
