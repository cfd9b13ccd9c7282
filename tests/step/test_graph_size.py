"""Guards the start-up time through the numbers of traces and operations."""

import pytest


def job(workers=2, examples=21, **arguments):
    return {"workers": workers, "arguments": {"examples": examples, **arguments}}


JOBS = {
    "short_batch": job(),
    "xla": job(hosts=True, xla=True),
    "new_shares": job(examples=24, options={"worker_shares": "auto"}),
    "uneven_parts": job(workers=3, batch_size=7, backup_workers=1),
    "dynamic_size": job(size="dynamic"),
    "static_size_hosts": job(size="static", hosts=True),
    "elastic": job(options={"elastic": True}),
}
pytestmark = [pytest.mark.timeout(560), pytest.mark.parametrize("name", JOBS)]


def test_two_fit_calls_trace_the_step_once_unless_it_has_custom_code(jobs, name):
    is_custom = "size" in JOBS[name]["arguments"]
    assert jobs[name].common("static") == ([True, False] if is_custom else [False])
    assert jobs[name].common("share_choices") == (3 if name == "new_shares" else 0)
    assert jobs[name].common("weights_sha256")


def test_the_update_is_small_and_is_in_the_graph_once(jobs, name):
    result = jobs[name].results[0]
    assert result["kernels"] == result["decays"] == result["variables"]
    assert result["inlined_updates"] == 0
    # Keras' own AdamW has 47 operations for each variable.
    assert result["update_operations"] <= 5 * result["variables"] + 20 * result["update_functions"]


def test_the_whole_graph_stays_small(jobs, name):
    result = jobs[name].results[0]
    assert result["operations"] <= 45 * result["variables"]
