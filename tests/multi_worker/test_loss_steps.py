"""A training step, however written, does what plain Keras does on the whole batch, or says so."""

import collections
import importlib.metadata

import pytest

from .harness import Jobs

pytestmark = pytest.mark.timeout(400)

# With older Keras, devices with parts of different sizes do not know these while a step is traced.
_KERAS = tuple(map(int, importlib.metadata.version("keras").split(".")[:2]))
_ROWS = 11 if _KERAS >= (3, 16) else 12

JOBS = {
    "two": {"workers": 0, "arguments": {"devices": 2, "first": 0, "count": 15}},
    "three": {"workers": 0, "arguments": {"devices": 3, "first": 15, "count": 15, "rows": _ROWS}},
    "workers": {"workers": 3, "arguments": {"xla": True, "first": 3, "count": 4}},
}


@pytest.mark.parametrize("job", JOBS)
def test_random_steps_are_those_of_plain_keras(job: str, jobs: Jobs) -> None:
    verdicts = collections.Counter(jobs[job].results[0].values())
    assert set(verdicts) <= {"right", "told", "no step"}, jobs[job].logs
    assert verdicts["right"] >= 2 / 3 * verdicts.total()
