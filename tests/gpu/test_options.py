"""Each option of the table of combinations works with one GPU per worker, and so with XLA."""

import pytest

from ..capabilities import cells
from ..capabilities.combinations import FEATURES, Effect
from ..multi_worker import comparison
from ..multi_worker.harness import Jobs
from .gpu_jobs import on_gpus

pytestmark = [pytest.mark.slow, pytest.mark.release]

PROGRAM = "combinations.py"
# An elastic step compiles the stages between the all-reduces of these features.
COMPILED_IN_STAGES = ["nonlinear_loss", "contrastive_loss", "changed_gradients"]
# Features whose computation the option changes, and that the table's test on CPUs does not train.
CELLS = {
    "backup_workers": ["global_clipnorm", "sparse_gradients"],
    "partial": ["global_clipnorm", "sparse_gradients"],
    "elastic": [
        *COMPILED_IN_STAGES,
        "masked_loss",
        "synchronized_normalization",
        "loss_scaling",
        "accumulation",
        "other_write",
        "sparse_gradients",
    ],
    "propagation": ["masked_loss", "other_write", "sparse_gradients"],
    "worker_shares": ["masked_loss", "contrastive_loss", "sparse_gradients"],
}
JOBS = {
    name: on_gpus(job["workers"], **job["arguments"])
    for name, job in cells.jobs_for(CELLS, jit_compile="auto").items()
}


@pytest.mark.parametrize(("option", "name"), comparison.pairs(CELLS))
def test_a_combination_has_its_effect(jobs: Jobs, option: str, name: str) -> None:
    cells.assert_effect(jobs, option, name)
    is_staged = option == "elastic" and name in COMPILED_IN_STAGES
    is_uncompiled = FEATURES[name].compiled is Effect.SLOWER and not is_staged
    cells.assert_logged(jobs[option], name, cells.NOT_COMPILED, is_uncompiled)
