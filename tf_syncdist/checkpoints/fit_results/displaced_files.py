"""Saves a `ModelCheckpoint` file from restored folds, if it may be the only copy of a best model.

The checkpoint of an interrupted fold may lack its best model so far. The restored results of
earlier folds are written to the same path, so if they have `spares_files`, the file waits under a
hidden name until the interrupted fold has resumed.
"""

import contextlib
import os
from pathlib import Path

# The paths to which this process has written a restored result.
_overwritten: set[str] = set()


def before_overwriting(path: str, may_be_only_copy: bool) -> None:
    if may_be_only_copy and os.path.abspath(path) not in _overwritten:
        # If the hidden file exists, an earlier attempt to resume has overwritten the real one.
        with contextlib.suppress(OSError):
            if not _hidden(path).exists():
                os.rename(path, _hidden(path))
    _overwritten.add(os.path.abspath(path))


def read_original(path: str) -> bytes | None:
    """Returns the file as the interrupted run has left it; `None` if it is gone."""
    is_intact = os.path.abspath(path) not in _overwritten
    for file in (_hidden(path), *([Path(path)] if is_intact else [])):
        with contextlib.suppress(OSError):
            return file.read_bytes()
    return None


def discard(path: str) -> None:
    """Deletes the hidden file, once a `fit` has a newer model for the path or has completed."""
    with contextlib.suppress(OSError):
        _hidden(path).unlink()


def _hidden(path: str) -> Path:
    return Path(path).with_name(f".{Path(path).name}.displaced")
