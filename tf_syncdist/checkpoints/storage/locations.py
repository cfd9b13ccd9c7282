"""Chooses the storage for a path or a URL."""

import os
import re

from tf_syncdist.checkpoints.storage import fsspec_urls
from tf_syncdist.checkpoints.storage.interface import Storage
from tf_syncdist.checkpoints.storage.local import LocalStorage
from tf_syncdist.checkpoints.storage.redaction import without_password

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):/")
# fsspec's syntax for a file system on top of another one, as in "simplecache::s3://bucket".
_CHAINED_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*::.*:/")


def normalized(path: str | os.PathLike[str]) -> str:
    return os.fspath(path).removeprefix("file://")


def is_url(path: str) -> bool:
    return _SCHEME.match(path) is not None and "://" in path


def storage_at(directory: str | os.PathLike[str]) -> Storage:
    """Returns the storage of a directory, without accessing it.

    Raises:
        ValueError: If a URL is malformed, or no installed package supports it.
    """
    path = normalized(directory)
    shown = without_password(path)
    if _CHAINED_URL.match(path):
        raise ValueError(
            "The backup directory must not be a chained URL, because backups must reach the "
            f"storage directly. Received: {shown!r}. Pass only the part after the last '::'."
        )
    match = _SCHEME.match(path)
    if match is None:
        return LocalStorage(path)
    # Local directories are usable without TensorFlow.
    from tf_syncdist.checkpoints.storage import gfile

    scheme = match[1]
    why_not = "" if scheme in gfile.schemes() else fsspec_urls.why_unavailable(scheme)
    if not is_url(path):
        if why_not and scheme not in ("s3", "az", "abfs"):
            return LocalStorage(path)
        raise ValueError(
            f'A remote backup directory must have the form "{scheme}://folder". Received: '
            f"{shown!r}, which is missing a slash (pathlib.Path removes it). Pass the path as a "
            "string."
        )
    if why_not:
        raise ValueError(
            "The backup directory must be local, on a file system that TensorFlow supports "
            f"({', '.join(gfile.schemes())}), or on one that fsspec supports. Received: {shown!r}, "
            f"which fsspec cannot open ({why_not}). Install fsspec and the package for this URL, "
            "such as s3fs for s3:// or adlfs for az://."
        )
    return (
        gfile.GfileStorage(path) if scheme in gfile.schemes() else fsspec_urls.FsspecStorage(path)
    )
