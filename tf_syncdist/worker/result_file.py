"""Keeps the results of a worker's `fit` calls on its disk, for peers that arrive later.

A job that has no restarts and is not elastic keeps a result only if a worker is late for it. Under
a scheduler that restarts no worker, `TF_SYNCDIST_RESTARTS_LEFT=0` saves that disk space.
"""

import contextlib
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import IO

BUDGET_VARIABLE = "TF_SYNCDIST_RESULTS_GIB"
_DEFAULT_GIB = 8.0
# Other workers on the host, and the script, need disk space too.
_MAX_FRACTION_OF_FREE_SPACE = 0.25
# A larger result is written in the background.
_MAX_FOREGROUND_BYTES = 2**23
# How long the next `fit`, or the exit, waits for such a write.
_WRITE_SECONDS = 300.0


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

    Args:
        max_bytes: The disk budget.
        on_loss: Called with the reason if a result is dropped, on any thread.
    """

    def __init__(self, max_bytes: int, on_loss: Callable[[str], None]) -> None:
        self._max_bytes, self._on_loss = max_bytes, on_loss
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()
        self._extents: dict[int, range] = {}
        self._end = self._size = 0
        self._pending: set[int] = set()
        # The `fit` whose result is being written, and the thread of the latest large one.
        self._unwritten: int | None = None
        self._writer: threading.Thread | None = None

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
        return fit in self._pending or fit == self._unwritten

    def add(self, fit: int, buffers: Sequence[memoryview]) -> None:
        """Stores a result if it fits, after the previous one. Read-only buffers must not change."""
        if not self._await_writer():
            self._on_loss(f"a write to a temporary file has taken over {_WRITE_SECONDS:g} s")
            return
        self._unwritten = fit
        if sum(buffer.nbytes for buffer in buffers) > _MAX_FOREGROUND_BYTES:
            fixed = [one if one.readonly else memoryview(one.tobytes()) for one in buffers]
            self._writer = threading.Thread(target=self._store, args=(fit, fixed), daemon=True)
            # Python starts no threads while it exits.
            with contextlib.suppress(RuntimeError):
                self._writer.start()
                return
        self._store(fit, buffers)

    def _await_writer(self) -> bool:
        """Returns whether the background write, if any, has ended in time."""
        if self._writer is None or not self._writer.is_alive():
            return True
        self._writer.join(_WRITE_SECONDS)
        return not self._writer.is_alive()

    def _store(self, fit: int, buffers: Sequence[memoryview]) -> None:
        try:
            if not self._write(fit, buffers):
                self._on_loss("they exceed the disk budget")
        except OSError as error:
            self._on_loss(f"a temporary file cannot be written ({error.strerror})")
        finally:
            self._unwritten = None

    def _write(self, fit: int, buffers: Sequence[memoryview]) -> bool:
        """Returns `False` if the result or an earlier one had to be dropped."""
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
        if not self._await_writer():
            # Closing would block too. The system frees the file when the process ends.
            return
        with self._lock, contextlib.suppress(OSError):
            file, self._file, self._extents = self._file, None, {}
            if file is not None:
                file.close()
