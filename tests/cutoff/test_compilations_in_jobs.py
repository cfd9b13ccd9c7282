"""Workers recognize a trace or a compilation, and an adaptive cutoff waits for it."""

import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(280)

PROGRAM = "new_shapes.py"
JOBS = {"two_devices": {"workers": 2}}
STEPS_PER_SHAPE = 8


def phases(found: dict) -> list[int]:
    """Returns the phases in which a worker has compiled. It may have replayed their first step."""
    return [step // STEPS_PER_SHAPE for step in found["compiled"]]


def test_without_xla_new_shapes_compile_nothing(jobs: Jobs) -> None:
    for results in jobs["two_devices"].results.values():
        assert set(phases(results["fit"])) == {0}
        assert results["fit"]["compile_seconds"] == 0


def test_xla_compiles_once_for_each_shape_in_fit(jobs: Jobs) -> None:
    for results in jobs["two_devices"].results.values():
        assert [phase for phase in phases(results["xla_fit"]) if phase] == [1, 3]
        assert results["xla_fit"]["compile_seconds"] > 0


@pytest.mark.parametrize(("case", "steps"), [("xla_loop", [8, 16]), ("retraced_loop", [8])])
def test_the_job_waits_for_the_only_worker_that_compiles(
    jobs: Jobs, case: str, steps: list
) -> None:
    results = jobs["two_devices"].results
    assert results[0][case]["compiled"] == [0]
    assert results[1][case]["compiled"] == [0, *steps]
    assert all(results[1][case]["used"][1:])
