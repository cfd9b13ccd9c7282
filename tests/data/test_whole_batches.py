"""With `whole_batches=True`, an epoch uses each example once, and each update is a true mean."""

import importlib.util

import numpy as np
import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(900)

COUNT, BATCH, STEPS = 100, 8, 13
# The number of examples, and of steps if it does not depend on a shuffle.
CASES = {
    "cache": (COUNT, STEPS),
    "unequal": (30, None),
    "empty part": (2, None),
    "static": (COUNT, 12),
    "executions": (COUNT, STEPS),
    "py_dataset": (COUNT, STEPS),
}
OF_LIBRARIES = {
    "torch": (COUNT, STEPS),
    "grain": (COUNT, 14),
    "grain loader": (COUNT, 14),
    "datasets": (COUNT, STEPS),
}
INSTALLED = [case for case in OF_LIBRARIES if importlib.util.find_spec(case.split()[0])]


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    arguments = {
        "cases": [
            *CASES,
            *INSTALLED,
            "sequences",
            "own generator",
            "same",
            "reordered",
            "loop",
            "normalize",
        ],
        "options": {"whole_batches": True},
    }
    folder = tmp_path_factory.mktemp("whole")
    return run_job("whole_batches.py", folder, workers=3, arguments=arguments, seconds=500)


@pytest.mark.parametrize("case", CASES | OF_LIBRARIES)
def test_an_epoch_uses_each_example_once_with_the_weight_of_its_step(job, case):
    if case not in (*CASES, *INSTALLED):
        pytest.skip(f"{case.split()[0]} is not installed")
    count, steps = (CASES | OF_LIBRARIES)[case]
    epochs = list(map(np.array, job.common(case, "epochs")))
    for weights in epochs:
        is_used = weights > 0
        assert is_used.sum(0).tolist() == [1] * count + [0] * (COUNT - count)
        np.testing.assert_allclose(weights, is_used / is_used.sum(1, keepdims=True), atol=1e-6)
        assert steps in (None, len(weights))
    assert job.common(case, "logs")["label"] == pytest.approx([(count - 1) / 2] * 2)
    assert job.common(case, "begun") == (8 if case == "executions" else sum(map(len, epochs)))


@pytest.mark.parametrize("case", ["cache", "unequal", "py_dataset", *INSTALLED])
def test_a_worker_loads_a_third(job, case):
    # Keras inspects up to two batches, and Grain reads a whole part ahead for that.
    limit = 34 if case == "cache" else 2 * 34 + 5 * BATCH
    assert max(job.each(case, "loaded")) <= limit


def test_workers_may_pad_their_labels_differently(job):
    # Each of the three steps halves the error.
    assert job.common("sequences") == pytest.approx(1 - 0.5**3)
    assert "each worker pads its own batches" in job.logs["worker 0"]


def test_a_custom_loop_uses_each_example_once(job):
    assert job.common("loop") == [1] * COUNT


def test_a_dataset_that_ignores_its_index_gives_other_batches_or_an_error(job):
    uses = np.concatenate(job.common("own generator", "epochs")) > 0
    # 208 independent draws reach about 88 examples, and a third as many about 50.
    assert uses.any(0).sum() > 70
    assert all("the same batches" in text for text in job.each("same"))
    assert "reorders its examples in `__getitem__`" in job.logs["worker 0"]


def test_systematically_different_parts_fail_a_model_with_batch_normalization(job):
    for error in job.each("normalize"):
        assert "systematically different" in error and "synchronize_batch_norm=True" in error


def test_validation_and_messages(job):
    assert job.common("cache", "logs")["val_label"] == pytest.approx([10, 10])
    log = "".join(job.logs.values())
    assert log.count("an epoch has") == 1 and "12 steps instead of 10" in log
    assert "ran out of data" not in log
    # The one warning of different data is about the case "reordered".
    before, after = job.logs["worker 0"].split("case reordered")
    assert "different data" not in before and after.count("different data") == 1


def test_a_job_that_waits_for_input_gets_advice_once(tmp_path):
    arguments = {"cases": ["slow"], "options": {}}
    log = run_job("whole_batches.py", tmp_path, workers=2, arguments=arguments).logs["worker 0"]
    advice = "`Batches.__getitem__` on all of the data. `whole_batches=True` divides that work"
    assert log.count(advice) == 1
