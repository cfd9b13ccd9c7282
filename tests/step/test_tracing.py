"""Functions are traced in the first steps only, and not much more often than elsewhere."""

import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(280)

STEPS = 5
# After how many steps nothing is traced any more; a smaller last batch is traced too.
CASES = {
    "fit_arrays": 1,
    "fit_ragged": STEPS + 1,
    "epoch_in_function": 1,
    "around_function_ragged": STEPS + 1,
}
# Before the first step, fit traces the forward pass once more, to analyze the loss. It also builds
# the model by tracing `train_step`, where MirroredStrategy calls only the layers and the loss.
# Custom code is traced for three static batch sizes too, which shows whether it depends on them.
TRIALS = {"layer": 1 + 3, "loss": 1 + 3, "train_step": 2 + 3}


JOBS = {
    name: {"workers": workers, "arguments": {"strategy": name}}
    for name, workers in (("mirrored", 0), ("all_needed", 2))
}


@pytest.mark.parametrize("case", CASES)
def test_nothing_is_traced_after_the_first_steps(all_needed: JobResult, case: str) -> None:
    for received in all_needed.each(case):
        seen, steps = received["seen"], CASES[case]
        # There is a second epoch in the first fit, and a second fit.
        assert len(seen) >= 2 * received["first_fit"] >= 2 * steps
        assert seen[steps - 1 :] == [seen[-1]] * (len(seen) - steps + 1)


@pytest.mark.parametrize("case", CASES)
def test_it_is_traced_as_often_as_under_mirrored_strategy(
    all_needed: JobResult, jobs: Jobs, case: str
) -> None:
    expected = jobs["mirrored"].results[0][case]["seen"][-1]
    for received in all_needed.each(case):
        assert received["seen"][-1].keys() == expected.keys()
        for name, count in received["seen"][-1].items():
            trials = TRIALS[name] if case in FITS else 0
            assert 0 < count <= expected[name] + trials, name


FITS = [c for c in CASES if c.startswith("fit")]


@pytest.mark.parametrize("case", FITS)
def test_an_epoch_has_the_announced_number_of_updates(all_needed: JobResult, case: str) -> None:
    assert all_needed.common(case, "iterations") == 4 * (STEPS + (case == "fit_ragged"))
