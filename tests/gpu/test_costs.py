"""Counts the transfers and the device memory of steady steps of a CNN and a transformer."""

import collections
import itertools
from typing import Any

import pytest

from tf_syncdist.propagation.layer_groups import NUM_GROUPS, layer_groups
from tf_syncdist.step.runtime.step_exchanges import padded_bytes

from ..multi_worker.harness import JobResult, Jobs
from .gpu_jobs import on_gpus

PROGRAM = "gpu_costs.py"
JOBS = {
    "one_host": on_gpus(2, models=["cnn"]),
    "two_hosts": on_gpus(2, schedules=["buckets", "layers"]),
    "plain": on_gpus(0),
}
SCALAR_BYTES = 8

pytestmark = [
    pytest.mark.parametrize("shapes", ["static", "dynamic"]),
    pytest.mark.parametrize(
        ("schedule", "model"),
        [("default", "cnn"), *itertools.product(["buckets", "layers"], ["cnn", "transformer"])],
    ),
]


@pytest.fixture
def job(jobs: Jobs, schedule: str) -> JobResult:
    return jobs["one_host" if schedule == "default" else "two_hosts"]


def sizes_of(step: dict[str, Any], direction: str) -> list[int]:
    return [size for kind, size, _ in step["events"] if kind == direction]


def test_each_gradient_crosses_once_in_each_direction(job, schedule, model, shapes):
    for result in job.each(model):
        step = result[shapes][schedule]
        to_host, to_gpu = (
            [n for n in sizes_of(step, direction) if n > SCALAR_BYTES]
            for direction in ("to_host", "to_gpu")
        )
        # Prefetching copies a batch at any time.
        to_gpu = [size for size in to_gpu if size not in result["batch_bytes"]]
        gradients = result["gradient_bytes"]
        padded = list(map(padded_bytes, gradients))
        for copies in (to_host, to_gpu):
            assert sum(gradients) <= sum(copies) <= sum(padded)
        groups = layer_groups(gradients)
        assert len(to_host) == len(groups) < len(gradients)
        # On one host, large sums are read where they lie in shared memory.
        alone = sum(size >= 2**16 for size in gradients) if schedule == "default" else 0
        assert len(to_gpu) <= len(groups) + alone


def test_shapes_and_conditions_do_not_pass_through_the_host(job, schedule, model, shapes):
    for events in job.each(model, shapes, schedule, "events"):
        dtypes = {description.split()[0] for kind, _, description in events if kind == "to_host"}
        assert dtypes.isdisjoint({"int32", "bool"})
        kinds = collections.Counter(kind for kind, _, _ in events)
        assert kinds["xla"] == 1 if schedule == "default" else kinds["xla"] > 4
        assert not kinds["not_on_gpu"] and not kinds["not_on_host"]


def test_branches_that_are_not_taken_cause_few_transfers(job, schedule, model, shapes):
    for result in job.each(model):
        assert sizes_of(result[shapes][schedule], "to_host").count(0) <= 10
        # The sums of a deferred bucket reach the GPU together with one empty transfer.
        deferred = NUM_GROUPS if schedule == "layers" else 0
        assert sizes_of(result[shapes][schedule], "to_gpu").count(0) <= 12 + deferred


def test_memory_exceeds_plain_keras_by_at_most_the_gradients(job, plain, schedule, model, shapes):
    limit = plain[model][shapes]["default"]["peak_bytes"] + sum(plain[model]["gradient_bytes"])
    assert max(job.each(model, shapes, schedule, "peak_bytes")) <= limit
