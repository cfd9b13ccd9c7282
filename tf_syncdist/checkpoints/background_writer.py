"""Writes checkpoints on a thread, so that training does not wait for the storage."""

import threading
from collections.abc import Callable


class BackgroundWriter:
    """Writes one checkpoint at a time. If the storage falls behind, only the newest one waits.

    Args:
        on_failure: Called with the exception of a failed write.

    Attributes:
        last_path: The file of the last checkpoint; "" if this worker has not written it.
    """

    def __init__(self, on_failure: Callable[[Exception], None]) -> None:
        self.last_path = ""
        self._on_failure = on_failure
        self._changed = threading.Condition()
        self._waiting: Callable[[], str] | None = None
        self._is_writing = False

    def submit(self, write: Callable[[], str]) -> None:
        """Schedules a function that writes a checkpoint and returns its path."""
        with self._changed:
            self._waiting = write
            if not self._is_writing:
                self._is_writing = True
                threading.Thread(target=self._run, name="tf_syncdist_backup").start()

    def wait(self, seconds: float) -> bool:
        """Returns whether all submitted checkpoints have been handled within a time limit."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._is_writing, seconds)

    def after_writes(self, clean_up: Callable[[], None], seconds: float) -> threading.Event:
        """Calls `clean_up` after `wait`, in the background if necessary; then sets the event."""
        done = threading.Event()

        def finish() -> None:
            self.wait(seconds)
            clean_up()
            done.set()

        if self.wait(0):
            finish()
        else:
            threading.Thread(target=finish, name="tf_syncdist_backup").start()
        return done

    def _run(self) -> None:
        while (write := self._take()) is not None:
            try:
                self.last_path = write()
            except Exception as error:  # noqa: BLE001 - no caller could catch it on this thread
                self.last_path = ""
                self._on_failure(error)

    def _take(self) -> Callable[[], str] | None:
        with self._changed:
            write, self._waiting = self._waiting, None
            self._is_writing = write is not None
            self._changed.notify_all()
            return write
