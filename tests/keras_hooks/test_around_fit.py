"""The code around `fit` works as in one process, or gets an error with the remedy."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(280)]
JOBS = {"job": {"workers": 2}}


def test_clear_session_keeps_the_scope(jobs):
    assert jobs["job"].common("is_distributed")


def test_a_manual_step_after_fit_names_the_remedy(jobs):
    assert "strategy.run" in jobs["job"].common("manual_step")


def test_a_rate_that_only_the_chief_reduces_applies_to_all_workers(jobs):
    job = jobs["job"]
    assert job.common("rate") == 0.0625
    assert job.common("on_chief") == job.common("on_all")
    assert job.logs["worker 1"].count("different learning rates") == 1


def test_overriding_the_order_of_a_dataset_prints_nothing(jobs):
    assert "Changing the value" not in "".join(jobs["job"].logs.values())
