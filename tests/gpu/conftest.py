"""All tests of this folder need the simulated GPU."""

import pytest

from .simulator import simulated_gpu


@pytest.fixture(scope="session", autouse=True)
def _simulator() -> None:
    """Compiles the simulator before the first job, whose workers would otherwise all do so."""
    if reason := simulated_gpu.why_unavailable():
        pytest.skip(reason)
    simulated_gpu.build()
