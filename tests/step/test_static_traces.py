"""A step knows its batch size in a long `fit`, but always keeps its trace for all sizes."""

import pytest

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]

PROGRAM = "graph_size.py"
JOBS = {
    "long_fit": {"workers": 2, "arguments": {"examples": 21, "epochs": 1000}},
    "full_batches": {"workers": 2, "arguments": {"examples": 24, "pipeline": True}},
}


def test_a_long_fit_adds_a_static_trace_to_the_general_one(jobs):
    assert jobs["long_fit"].common("static") == [False, True]


def test_a_pipeline_without_a_short_batch_keeps_the_general_trace(jobs):
    # A lost worker would otherwise cause a retrace, which reads changed Python attributes.
    assert jobs["full_batches"].common("static") == [False]
