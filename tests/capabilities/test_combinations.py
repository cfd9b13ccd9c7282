"""A feature under an option matches plain Keras, warns or raises, as the manual's table says.

This file runs the cells that are not empty, except for XLA's column. tests/gpu/ runs that column,
and the empty cells in which an option changes how the feature is computed.
"""

from pathlib import Path

import pytest

from ..gpu.simulator import simulated_gpu
from ..multi_worker import comparison
from . import cells, combinations
from .combinations import FEATURES, Effect

EMPTY_CELLS = {
    "backup_workers": [
        "masked_loss",
        "changed_gradients",
        "loss_scaling",
        "accumulation",
        "other_write",
    ],
    # This follows "float8", whose state an eager step of another model must not all-reduce.
    "partial": ["run_eagerly"],
    "elastic": ["train_on_batch"],
    "propagation": ["stateful_rnn", "synchronized_normalization"],
    "worker_shares": ["ragged_input"],
}
CELLS = {
    option: [name for name in FEATURES if cells.effect(option, name) is not Effect.SAME] + empty
    for option, empty in EMPTY_CELLS.items()
}
# An explicit `jit_compile=True` must fall back as the default for GPUs does.
CELLS["jit_compile"] = ["two_optimizers"]
JOBS = cells.jobs_for(CELLS)

# Further means, whose gradients the aggregator weights under a cutoff.
for job in (JOBS["backup_workers"], JOBS["plain-backup_workers"]):
    job["arguments"]["cases"] = [*job["arguments"]["cases"], "masked_own_step"]
JOBS["plain"]["arguments"]["cases"].append("weighted_mean")
JOBS["deadline"] = {
    "workers": 2,
    "arguments": {
        "cases": ["weighted_mean"],
        # It never expires, so plain Keras gets all examples.
        "deadline": 100,
        "prioritized": True,
        "jit_compile": True,
        "options": {"compression": "float16"},
    },
}

# By the number of workers, each with two devices.
ON_GPU_HOSTS = {
    1: ["adam", "masked_loss", "whole_batch_metric", "sparse_gradients", "resumed", "idle_device"],
    # gpu/test_combinations.py trains these cases if it can, some of them only before a release.
    2: cells.DEVICE_CASES if simulated_gpu.why_unavailable() else ["adam"],
}
for workers, cases in ON_GPU_HOSTS.items():
    JOBS[f"plain-gpus-{workers}"] = {"workers": 0, "arguments": {"cases": cases}}
    cases = [*cases, "device_state", "outside_variable"]
    arguments = {"cases": cases, "gpu_host": True, "jit_compile": "auto", "repeats_warnings": True}
    JOBS[f"gpus-{workers}"] = {"workers": workers, "arguments": arguments}


@pytest.mark.parametrize(("option", "name"), comparison.pairs(CELLS))
def test_a_combination_has_the_effect_that_the_table_shows(jobs, option, name):
    cells.assert_effect(jobs, option, name)
    if cells.equals_plain_keras(option, name):
        job, is_slower = jobs[option], cells.effect(option, name) is Effect.SLOWER
        cells.assert_logged(job, name, cells.NOT_DEFERRED, is_slower and option == "propagation")
        cells.assert_logged(job, name, cells.NOT_COMPILED, is_slower and option == "jit_compile")


def test_an_eager_custom_masked_mean_is_exact_for_the_accepted_examples(jobs):
    job, name = jobs["backup_workers"], "masked_own_step"
    comparison.assert_same_state(job, name, jobs["plain-backup_workers"].results[0][name])
    cells.assert_logged(job, name, "may differ", False)


def test_a_weighted_mean_is_exact_for_unequal_empty_and_weightless_parts(jobs):
    expected = jobs["plain"].results[0]["weighted_mean"]
    # Compression rounds the gradients to 11 significant bits.
    comparison.assert_same_state(jobs["deadline"], "weighted_mean", expected, 2e-4)
    assert not comparison.warnings_of(jobs["deadline"], "weighted_mean")


@pytest.mark.parametrize(("workers", "name"), comparison.pairs(ON_GPU_HOSTS))
def test_gpu_hosts_train_as_one_process_and_compile_by_default(jobs, workers, name):
    cells.assert_trains_on_devices(jobs[f"gpus-{workers}"], jobs[f"plain-gpus-{workers}"], name)


@pytest.mark.parametrize("workers", ON_GPU_HOSTS)
def test_devices_share_statistics_but_not_dropout_masks(jobs, workers):
    state = jobs[f"gpus-{workers}"].results[0]["device_state"]
    assert state["means"][0] == state["means"][1] and state["seeds"][0] != state["seeds"][1]
    assert f"a replica has only {4 // workers} example(s)" in state["messages"]


@pytest.mark.parametrize("workers", ON_GPU_HOSTS)
def test_xla_gives_way_to_a_variable_on_another_device(jobs, workers):
    result = jobs[f"gpus-{workers}"].results[0]["outside_variable"]
    assert result["weights"] and "not compiled by XLA" in result["messages"]


def test_the_manual_shows_the_current_table():
    page = (Path(__file__).parents[2] / "docs" / "differences.md").read_text()
    assert combinations.table() in page, (
        f"Paste this into docs/differences.md:\n{combinations.table()}"
    )
