"""Which environment variables of the command go to other machines. Pure."""

import fnmatch
import re
from collections.abc import Mapping, Sequence

from tf_syncdist.cluster.launcher.arguments import LaunchError

# They change what is computed, or how. docs/cluster.md has the same list.
OF_TRAINING = (
    *("TF_*", "KERAS_*", "XLA_*", "CUDA_*", "NCCL_*", "GRPC_*", "PYTHON*", "LD_LIBRARY_PATH"),
    *("OMP_*", "MKL_*", "KMP_*", "OPENBLAS_*", "ONEDNN_*"),
)

# Terraform's variables begin with TF_, too, and often hold secrets.
_SECRET = re.compile("TOKEN|SECRET|PASSW|CREDENTIAL|KEY|^TF_VAR_")


def passed_on(given: Mapping[str, str], named: Sequence[str] = ()) -> dict[str, str]:
    """Returns the variables that concern training, and those that the user has named.

    Example:

    >>> given = {"KERAS_HOME": "a", "HF_HOME": "b", "TF_TOKEN_example": "c", "EDITOR": "d"}
    >>> passed_on(given, ["HF_*"])
    {'KERAS_HOME': 'a', 'HF_HOME': 'b'}

    Raises:
        LaunchError: If something is named that is not set.
    """
    names = [n for one in OF_TRAINING for n in fnmatch.filter(given, one) if not _SECRET.search(n)]
    for pattern in named:
        found = fnmatch.filter(given, pattern)
        if not found:
            # What stands behind it may be a secret.
            name, equals, _ = pattern.partition("=")
            raise LaunchError(
                "Expected names of environment variables that are set, such as --env=HF_HOME or "
                f"--env='WANDB_*'. Received: {name}{equals and '=...'}, which is none of them. Set "
                "it before the command, as in `NAME=value python -m tf_syncdist.launch --env=NAME`."
            )
        names += found
    # The launcher writes its own.
    return {name: given[name] for name in names if name != "TF_CONFIG"}
