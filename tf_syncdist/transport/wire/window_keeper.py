"""Keeps the congestion windows of a long link open while the worker computes.

By default, Linux halves the window of a connection for each retransmission timeout (the round-trip
time plus 200 ms) in which it sends nothing. Every step would then spend several round trips on
opening it again. No socket option prevents that, but a few bytes at short intervals do.
"""

import contextlib
import threading
import time
from collections.abc import Callable

# A connection is idle for at most two of these intervals.
_INTERVAL_SECONDS = 0.09
# After a longer pause, the window says little about the path, and opening it again costs little.
_MAX_PAUSE_SECONDS = 30.0


class WindowKeeper:
    """Calls `refresh` at short intervals, until it returns `False` or a pause is too long."""

    def __init__(self, refresh: Callable[[], bool]) -> None:
        self._refresh = refresh
        self._deadline = 0.0
        self._thread: threading.Thread | None = None

    def extend(self) -> None:
        """Records that a large window is in use, and starts the thread unless it is running."""
        self._deadline = time.monotonic() + _MAX_PAUSE_SECONDS
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(
                target=self._run, name="tf_syncdist_window", daemon=True
            )
            # Python starts no threads while it exits.
            with contextlib.suppress(RuntimeError):
                self._thread.start()

    def _run(self) -> None:
        while time.monotonic() < self._deadline and self._refresh():
            time.sleep(_INTERVAL_SECONDS)
