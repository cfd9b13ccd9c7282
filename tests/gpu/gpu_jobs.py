"""Describes jobs whose workers have simulated GPUs."""

from typing import Any


def on_gpus(workers: int, gpus: int = 1, **arguments: Any) -> dict[str, Any]:
    """Returns an entry of `JOBS`, with `gpus` devices for each worker."""
    environment = {"TF_SYNCDIST_TEST_GPUS": str(gpus)}
    return {"workers": workers, "arguments": arguments, "environment": environment}
