"""Hashes the script, its command line, and the modules of its project."""

import functools
import os
import secrets
import sys
import time
from collections.abc import Iterable

from tf_syncdist.checkpoints.fingerprints import running_code
from tf_syncdist.checkpoints.run_fingerprint import COMMAND_LINE
from tf_syncdist.cluster.departures import process_age
from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals.known_code import project_files

# The clock of a file server may be behind by this much.
_CLOCK_SKEW_SECONDS = 2.0


def of_script(callers: Iterable[tuple[str, str]]) -> dict[str, int]:
    """Returns `RunFingerprint.sources`.

    Args:
        callers: The module and the file of each frame on the stack that is not a known library's.
    """
    callers = [(name, path) for name, path in callers if name != "__main__" or os.path.isfile(path)]
    if all(project_files.is_installed(path) for _, path in callers):
        project_files.add_installed_script(name for name, _ in callers)
    found = {COMMAND_LINE: stable_hash([sys.argv[1:]])} if _has_command_line() else {}
    # A function that was sent to this process still names the file of its script.
    scripts = {path for name, path in callers if name == "__main__"}
    for name, path in project_files.imported():
        if name == "__main__":
            scripts.add(path)
        else:
            found[f"the module `{name}`"] = _of_file(path, name)
    if scripts:
        found["the script"] = stable_hash(sorted({_of_file(path, "__main__") for path in scripts}))
    return found


def _has_command_line() -> bool:
    """Returns `False` in a notebook or a Ray worker, whose arguments are not the user's."""
    return not hasattr(sys, "ps1") and "RAY_JOB_ID" not in os.environ


@functools.cache
def _of_file(path: str, module: str) -> int:
    """Hashes a file once, because later edits do not affect the code that is running."""
    try:
        digest, age = project_files.content_hash(path), time.time() - os.stat(path).st_mtime
    except OSError:
        return 0
    # A recent file need not be an edit: the process may have fetched it, also before an `exec`.
    is_recent = age < process_age() + _CLOCK_SKEW_SECONDS
    if is_recent and running_code.differs_from_file(path, sys.modules.get(module)):
        # No later run may take the edited file for the code that has trained.
        return secrets.randbits(64)
    return digest
