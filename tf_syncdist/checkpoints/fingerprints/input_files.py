"""Describes local files without their folder, which may be a temporary one of this start."""

import os
from collections.abc import Sequence

from tf_syncdist.hashing import stable_hash

# Limits the time for a long list, whose files may be on a network file system.
_MAX_SIZES = 64


def without_folder(paths: Sequence[str | bytes]) -> int | None:
    """Hashes the names of some files, and a sample of their sizes; `None` unless they exist."""
    try:
        # A text with a slash need not be a path.
        os.stat(paths[0])
        names = [*map(os.fsdecode, paths)]
        if len(names) == 1 and os.path.isdir(names[0]):
            with os.scandir(names[0]) as entries:
                return _of_files(sorted(entry.path for entry in entries))
        return _of_files(names)
    except OSError, TypeError, ValueError:
        return None


def _of_files(paths: Sequence[str]) -> int:
    sample = paths[:: len(paths) // _MAX_SIZES + 1]
    sizes = [None if os.path.isdir(path) else os.path.getsize(path) for path in sample]
    # A single temporary file has a random name.
    return stable_hash([sizes, [*map(os.path.basename, paths)] if len(paths) > 1 else None])
