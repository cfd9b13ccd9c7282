"""An exception that leaves `fit` on one worker is raised on all, and all can train again."""

import re

import pytest

pytestmark = pytest.mark.timeout(560)

# Where `fit` fails, on which workers, and whether the program continues with `train_on_batch`.
CASES = [
    ("on_epoch_begin", [1], False),
    ("on_train_batch_end", [0], True),
    ("on_train_batch_end", [0, 1], False),
    ("on_train_begin", [0], False),
    ("on_test_batch_end", [1], False),
    ("on_epoch_end", [0], False),
    ("on_train_end", [0], False),
    ("input", [1], False),
    ("arguments", [1], False),
]
BEFORE_STEP, AFTER_STEP, IN_INPUT = CASES[0], ("on_train_batch_end", [0], False), CASES[-2]
# After how many steps `fit` fails, on which workers, and whether accumulated gradients are lost.
ACCUMULATED = [(2, [1], True), (2, [0, 1], False), (4, [0], False)]
ARGUMENTS = {
    "default": {"cases": CASES, "accumulated": [case[:2] for case in ACCUMULATED]},
    "idle": {"cases": [("on_train_batch_end", [1], False)], "idles": True},
    "priority": {"cases": [AFTER_STEP], "options": {"priority": True}},
    "in_order": {"cases": [BEFORE_STEP], "options": {"deterministic": True, "transport": "tcp"}},
    "elastic": {"cases": [IN_INPUT], "options": {"elastic": True}},
    "averaging": {"cases": [AFTER_STEP], "strategy": "ModelAveragingStrategy"},
}
JOBS = {name: {"workers": 2, "arguments": given} for name, given in ARGUMENTS.items()}


@pytest.mark.parametrize(
    ("name", "place", "failing", "is_by_batch"),
    [(name, *case) for name, given in ARGUMENTS.items() for case in given["cases"]],
    ids=str,
)
def test_all_workers_raise_and_train_again(jobs, name, place, failing, is_by_batch):
    job, key = jobs[name], f"{place} {failing}"
    raised = job.each(key, "raised")
    kind, is_diverged, text = raised[failing[0]]
    assert is_diverged == place.startswith("on_")
    for worker, found in enumerate(raised):
        assert found[:2] == [kind, is_diverged]
        if worker not in failing:
            assert found[2].startswith(text[:50]) and found[2].endswith(f"worker {failing[0]})")
    expected = job.each("expected", str(is_by_batch))
    assert job.each(key, "loss") == pytest.approx(expected, rel=1e-5)
    # The other worker may have counted the step in which the exception interrupted it.
    assert not re.search("diverged|weights differ", "".join(job.each(key, "messages")))
    if name != "averaging":
        before_error = job.each(key, "steps_before_error")[failing[0]]
        assert job.common(key, "steps") == before_error + (2 if is_by_batch else 12)


@pytest.mark.parametrize(("steps", "failing", "is_lost"), ACCUMULATED, ids=str)
def test_accumulated_gradients_are_kept_or_reported(jobs, steps, failing, is_lost):
    job, key = jobs["default"], f"accumulated {steps} {failing}"
    assert list(job.each(key, "is_warned")) == [is_lost, False]
    assert job.common(key, "bias") == pytest.approx(1.75 if is_lost else 2.0)
