"""Selects the launcher's environment variables that other hosts receive."""

import fnmatch
import os
import re
from collections.abc import Callable, Mapping, Sequence

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.machine_gpus import VISIBLE_VARIABLE

# These affect what is computed, or how. docs/cluster.md has the same list.
TRAINING_PATTERNS = (
    *("TF_*", "KERAS_*", "XLA_*", "CUDA_*", "NCCL_*", "GRPC_*", "PYTHON*", "LD_LIBRARY_PATH"),
    *("OMP_*", "MKL_*", "KMP_*", "OPENBLAS_*", "ONEDNN_*"),
)

# These describe the launcher's own host. A login node often hides its GPUs, for example.
_HOST_SPECIFIC = (VISIBLE_VARIABLE, "PYTHONHOME")

# Terraform's variables also start with TF_, and often hold secrets.
_SECRET = re.compile("TOKEN|SECRET|PASSW|CREDENTIAL|KEY|^TF_VAR_")


def forwarded(environment: Mapping[str, str], requested: Sequence[str] = ()) -> dict[str, str]:
    """Returns the variables that affect training, and those that match a `requested` pattern.

    Example:

    >>> environment = {"KERAS_HOME": "a", "HF_HOME": "b", "TF_TOKEN_example": "c", "EDITOR": "d"}
    >>> forwarded(environment, ["HF_*"])
    {'KERAS_HOME': 'a', 'HF_HOME': 'b'}

    Raises:
        LaunchError: If a requested pattern matches no variable.
    """
    names = [
        name
        for pattern in TRAINING_PATTERNS
        for name in fnmatch.filter(environment, pattern)
        if name not in _HOST_SPECIFIC and not _SECRET.search(name)
    ]
    for pattern in requested:
        matches = fnmatch.filter(environment, pattern)
        if not matches:
            # The text after an equals sign may be a secret.
            name, equals, _ = pattern.partition("=")
            raise LaunchError(
                "--env takes names of environment variables that are set, such as --env=HF_HOME "
                f"or --env='WANDB_*'. Received: {name}{equals and '=...'}. Set the variable before "
                "the command, as in `NAME=value python -m tf_syncdist.launch --env=NAME`."
            )
        names += matches
    # The launcher writes each task's TF_CONFIG itself.
    return {name: environment[name] for name in names if name != "TF_CONFIG"}


def relocated(variables: Mapping[str, str], remote_path: Callable[[str], str]) -> dict[str, str]:
    """Returns `variables` with the entries of PYTHONPATH translated by `remote_path`."""
    if not variables.get("PYTHONPATH"):
        return dict(variables)
    entries = map(remote_path, variables["PYTHONPATH"].split(os.pathsep))
    return {**variables, "PYTHONPATH": os.pathsep.join(entries)}
