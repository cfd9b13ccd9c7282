"""The files through which `tf_syncdist.run` passes a call to the workers and gets their results.

The caller names the files in the launcher's environment. The launcher makes them available to each
worker, on whichever host it runs.
"""

import os
from collections.abc import Sequence
from pathlib import Path

CALL_VARIABLE = "TF_SYNCDIST_CALL_FILE"
"""The path of the call, for the launcher and for workers."""

RESULTS_VARIABLE = "TF_SYNCDIST_RESULT_FILES"
"""For the launcher: the path for each worker's result, separated by `os.pathsep`."""

RESULT_VARIABLE = "TF_SYNCDIST_RESULT_FILE"
"""For a worker: the path for its result."""


def launcher_variables(call_path: str, result_paths: Sequence[str]) -> dict[str, str]:
    """Returns the environment variables that pass the files to a launcher."""
    return {CALL_VARIABLE: call_path, RESULTS_VARIABLE: os.pathsep.join(result_paths)}


def worker_variables(index: int) -> dict[str, str]:
    """Returns the variable that names a worker's result file on the launcher's host, if any."""
    paths = os.environ.get(RESULTS_VARIABLE, "").split(os.pathsep)
    return {RESULT_VARIABLE: paths[index]} if index < len(paths) and paths[index] else {}


def shared_files() -> dict[str, bytes]:
    """Returns the serialized function call for remote hosts, keyed by its environment variable.

    The result is empty if the launcher was not given a function call.
    """
    path = os.environ.get(CALL_VARIABLE)
    return {CALL_VARIABLE: Path(path).read_bytes()} if path else {}
