"""What cannot work with several workers is refused on each of them, with the way out."""

import re

import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(260)

NO_RUN = r"must be computed and applied inside `strategy\.run`.*Received: .*"
# Mistake: the kind of its error, and what the message has to say.
MISTAKES = {
    "jit_compile_in_loop": ("ValueError", r"tf\.function\(jit_compile=True\).*Remove jit_compile"),
    "model_outside": ("ValueError", r"built outside of any scope.*with strategy\.scope\(\):"),
    "fit_within_scope_only": (
        "ValueError",
        r"Received: '[^']+', which was created outside.*with strategy\.scope\(\):",
    ),
    "no_run": ("ValueError", NO_RUN + r"the optimizer 'sgd"),
    "no_run_in_function": ("ValueError", NO_RUN + r"the optimizer 'sgd"),
    "no_run_in_scope": ("ValueError", NO_RUN + r"the variable 'sequential[^']*/kernel'"),
    "no_scope": (
        "ValueError",
        r"the optimizer 'adam[^']*' built outside.*with strategy\.scope\(\):",
    ),
    "all_gather": ("NotImplementedError", r"`all_gather` is not supported.*Use `all_reduce`"),
    "variant": ("TypeError", r"dtype variant.*Do not return TensorArrays"),
    "batch_sizes": ("ModelMismatchError", r"batch_size is 8 on worker 0 and 16 on worker 1.*seed"),
    "batches": ("ModelMismatchError", r"steps_per_epoch is \d+ on worker 0 and \d+ on worker 1"),
    "momenta": ("ModelMismatchError", r"optimizer\.momentum is 0 on worker 0 and 0\.5 on worker 1"),
    "shares_evaluated": ("ValueError", r"`x` of `evaluate`.*not be a distributed"),
    "shares_as_validation": ("ValueError", r"`validation_data` of `fit`.*not be a distributed"),
    "shares_weighted": ("ValueError", r"`class_weight` cannot be used.*Pass the original dataset"),
    "cache_in_use": ("ValueError", r"cache\(filename\).*another worker.*strategy\.worker_index"),
}


JOBS = {
    "refusals": {"workers": 2},
    "unequal": {
        "program": "unequal_exchanges.py",
        "workers": 2,
        "arguments": {"twice": 1},
        # If worker 1 is the one that is refused, worker 0 continues alone.
        "warns": ["missing"],
    },
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_refused_with_the_way_out(job: JobResult, name: str) -> None:
    kind, pattern = MISTAKES[name]
    for found in job.each(name):
        assert kind in found["kinds"], found
        assert re.search(pattern, found["message"], re.DOTALL), found["message"]


def test_nothing_is_trained_before_a_refusal(job: JobResult) -> None:
    assert job.common("no_run_changes_nothing")


@pytest.mark.parametrize("name", ["alone_in_loop", "built", "updated_in_evaluate", "probe"])
def test_what_a_worker_does_for_itself_is_no_mistake(job: JobResult, name: str) -> None:
    assert job.common(name)["kinds"] == [], job.common(name)


def test_validation_may_have_batches_of_any_size(job: JobResult) -> None:
    assert job.common("batch_of_validation")["kinds"] == []


def test_training_goes_on_after_refusals(job: JobResult) -> None:
    assert len(job.common("goes_on", "loss")) == 2
    job.common("goes_on", "weights_sha256")


def test_a_model_of_another_strategy_is_trained_by_each_worker_alone(job: JobResult) -> None:
    assert job.common("alone") == 1


def test_an_unequal_number_of_exchanges_is_refused(jobs: Jobs) -> None:
    job = jobs["unequal"]
    # Whose message the service sees first decides which worker is refused; the other one goes on
    # alone, unless the service has gone with worker 0.
    told = [e for e in job.each("error") if "Every worker must" in e]
    assert told, job.each("error")
    assert all(re.search(r"Expected \d.* all-reduce.* in step 0", error) for error in told), told
