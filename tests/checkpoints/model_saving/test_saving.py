"""Several workers can save a model to one path."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(280)]
JOBS = {"job": {"workers": 2}}


def test_each_worker_loads_the_model_that_it_has_just_saved(jobs):
    for errors in jobs["job"].each("errors"):
        assert len(errors) == 21 and max(errors.values()) < 1e-5, errors
    assert jobs["job"].common("leftovers") == []


def test_a_later_worker_does_not_replace_an_export_that_others_may_be_loading(jobs):
    first, second = jobs["job"].each("inode")
    assert first == second
