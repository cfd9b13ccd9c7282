"""Batch normalization and global clipping give the result of one process."""

import pytest

import tf_syncdist

from ..multi_worker import comparison

JOBS = comparison.jobs_for(
    {3: ("loaded", "masked"), 2: ("few_examples", "masked_synchronized", "frozen_clipped")}
)
JOBS["3"]["arguments"]["options"] = {"synchronize_batch_norm": True}
JOBS["2"]["arguments"]["prioritized"] = True
JOBS["elastic"] = {
    "workers": 2,
    "arguments": {
        "cases": ["loaded"],
        "options": {"synchronize_batch_norm": True, "elastic": True, "min_workers": 2, "pieces": 4},
    },
}


@pytest.mark.parametrize("case", ["loaded", "masked"])
def test_the_option_gives_the_result_of_one_process(jobs, case):
    comparison.assert_equals_plain_keras(jobs, 3, case)


def test_an_elastic_job_updates_the_moving_statistics_once_per_step(jobs):
    comparison.assert_equals_plain_keras(jobs, "elastic", "loaded")


def test_a_layer_costs_one_all_reduce_in_each_direction(jobs):
    # Two layers and the gradients. The first layer's statistics depend on no weight.
    assert set(jobs["3"].common("loaded", "all_reduces")) == {2 + 1 + 1}


@pytest.mark.parametrize("case", ["masked_synchronized", "frozen_clipped"])
def test_masks_and_deferred_updates_do_not_change_the_result(jobs, plain, case):
    job = jobs["2"]
    comparison.assert_same_state(job, case, plain[case])
    assert "own statistics" not in job.results[0][case]["messages"]


def test_the_statistics_of_few_examples_are_synchronized_by_default(jobs, plain):
    comparison.assert_same_state(jobs["2"], "few_examples", plain["few_examples"])
    chief, other = jobs["2"].each("few_examples", "messages")
    assert chief.count("is synchronized across replicas, because a replica has only 4") == 1
    assert "BatchNormalization" not in other


def test_the_option_is_refused_if_steps_do_not_wait_for_all_examples(monkeypatch):
    monkeypatch.delenv("TF_CONFIG", raising=False)
    with pytest.raises(ValueError, match="Received: synchronize_batch_norm=True, partial=True"):
        tf_syncdist.SyncReplicasStrategy(synchronize_batch_norm=True, partial=True)
