"""Finds callback paths that differ between workers only in a time stamp. No I/O."""

import re
from collections.abc import Collection, Sequence

from tf_syncdist.hashing import stable_hash

# Six or more digits with optional separators, as in 20240131-120000, 12:00:00 or 1706702400.25.
_TIME_STAMP = re.compile(r"\d{2,}(?:[-_:.Thm ]?\d{2,}){2,}")


def fingerprints(paths: Sequence[str]) -> list[int]:
    """Returns what the leader announces about those of its paths that have a time stamp."""
    return [value for path in filter(_TIME_STAMP.search, paths) for value in _hashes(path)]


def warning_for(paths: Sequence[str], of_leader: Collection[int]) -> str:
    """Returns a warning if the leader has one of the paths with another time stamp."""
    for path in filter(_TIME_STAMP.search, paths):
        exact, without_stamp = _hashes(path)
        if without_stamp in of_leader and exact not in of_leader:
            return (
                f"the callback path {path!r} has another time stamp than the chief's, so each "
                "worker writes its own copy. To get one, use `path = strategy.broadcast(path)`"
            )
    return ""


def _hashes(path: str) -> tuple[int, int]:
    return stable_hash(["path", path]), stable_hash(["pattern", _TIME_STAMP.sub("*", path)])
