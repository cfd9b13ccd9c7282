"""The operations that checkpoints need from a file system or an object store."""

from collections.abc import Callable
from typing import IO, Protocol

Contents = Callable[[IO[bytes]], object]
"""Writes the contents of a file, from start to end. It may be called more than once."""


class Storage(Protocol):
    """One directory. Every failure is an `OSError`, and never looks like a missing file.

    Attributes:
        can_rename: Whether `rename` may be atomic and cheap. A mount may still refuse it.
    """

    can_rename: bool

    def names(self) -> list[str]:
        """Returns the names of the files; none if the directory is known not to exist."""

    def size(self, name: str) -> int: ...

    def modified(self, name: str) -> float:
        """Returns the Unix time at which a file was written."""

    def read(self, name: str) -> bytes: ...

    def write(self, name: str, contents: Contents) -> None:
        """Writes a new file durably and without seeking. Creates the directory if necessary."""

    def rename(self, name: str, new_name: str) -> None:
        """Renames a file durably."""

    def delete(self, name: str) -> None:
        """Deletes a file, unless it is missing."""

    def delete_directory(self) -> None:
        """Deletes the directory, if it is empty."""
