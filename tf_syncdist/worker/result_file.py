"""Keeps the results of a worker's `fit` calls on its disk, for peers that arrive later.

A job that has no restarts and is not elastic keeps a result only if a worker is late for it. Under
a scheduler that restarts no worker, `TF_SYNCDIST_RESTARTS_LEFT=0` saves that disk space.
"""

import contextlib
import os
import shutil
import tempfile
import threading
from collections.abc import Iterator, Sequence
from typing import IO

BUDGET_VARIABLE = "TF_SYNCDIST_RESULTS_GIB"
_DEFAULT_GIB = 8.0
# Other workers on the host, and the script, need disk space too.
_MAX_FRACTION_OF_FREE_SPACE = 0.25


def budget_bytes() -> int:
    """Returns the disk space that results may take."""
    text = os.environ.get(BUDGET_VARIABLE) or _DEFAULT_GIB
    with contextlib.suppress(ValueError, OverflowError):
        if float(text) >= 0:
            return int(float(text) * 2**30)
    raise ValueError(
        "The disk budget for results must be a finite, non-negative number of GiB. Received: "
        f"{BUDGET_VARIABLE}={text!r}. Correct or unset the variable."
    )


class ResultFile:
    """A ring buffer, in which new results overwrite the oldest ones. Any thread may read it.

    The file has no name, so the system frees it however the process ends.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()
        self._extents: dict[int, range] = {}
        self._end = self._size = 0
        self._pending: set[int] = set()

    @contextlib.contextmanager
    def computing(self, fit: int) -> Iterator[None]:
        """Makes peers wait for the result of a `fit`, instead of considering it gone."""
        self._pending.add(fit)
        try:
            yield
        finally:
            self.stop_computing(fit)

    def stop_computing(self, fit: int) -> None:
        self._pending.discard(fit)

    def is_pending(self, fit: int) -> bool:
        return fit in self._pending

    def add(self, fit: int, buffers: Sequence[memoryview]) -> bool:
        """Stores a result if it fits; returns `False` if it or an earlier one had to be dropped.

        Raises:
            OSError: If the file cannot be written.
        """
        size = sum(buffer.nbytes for buffer in buffers)
        available = self._size + shutil.disk_usage(tempfile.gettempdir()).free
        limit = min(self._max_bytes, _MAX_FRACTION_OF_FREE_SPACE * available)
        if size > limit:
            return False
        start = self._end if self._end + size <= limit else 0
        end = start + size
        with self._lock:
            overwritten = [
                n for n, at in self._extents.items() if at.start < end and start < at.stop
            ]
            for number in overwritten:
                del self._extents[number]
        self._file = self._file or tempfile.TemporaryFile(prefix="tf_syncdist-")
        self._file.seek(start)
        self._file.writelines(buffers)
        self._file.flush()
        self._end, self._size = end, max(self._size, end)
        with self._lock:
            self._extents[fit] = range(start, end)
        return not overwritten

    def read(self, fit: int, offset: int, size: int) -> tuple[bytes, int]:
        with self._lock:
            extent = self._extents.get(fit)
            if extent is None or self._file is None:
                return b"", 0
            chunk = extent[offset : offset + size]
            return os.pread(self._file.fileno(), len(chunk), chunk.start), len(extent)

    def close(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            file, self._file, self._extents = self._file, None, {}
            if file is not None:
                file.close()
