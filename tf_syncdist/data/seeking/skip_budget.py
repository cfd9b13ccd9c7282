"""Limits the time that a worker spends on skipping input, and logs its progress. No TensorFlow."""

import contextlib
import os
from collections.abc import Callable

LIMIT_VARIABLE = "TF_SYNCDIST_SKIP_SECONDS"
# Well below the default `timeout_seconds`, for which faster workers wait.
_DEFAULT_SECONDS = 120.0
# The time until the first progress message and the first forecast, and between later messages.
_FIRST_LOG_SECONDS, _LOG_SECONDS = 10.0, 30.0
# Skipping ends early only if the forecast exceeds the limit by this factor, because speeds vary.
_FORECAST_MARGIN = 3.0
# Chunks grow until they take this long, so that measuring costs little.
_CHUNK_SECONDS = 0.1


def limit_seconds() -> float:
    """Returns how long a worker may skip input."""
    text = os.environ.get(LIMIT_VARIABLE) or _DEFAULT_SECONDS
    with contextlib.suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    raise ValueError(
        f"{LIMIT_VARIABLE} must be a number of seconds, at least 0. Received: "
        f"{LIMIT_VARIABLE}={text!r}. Use `inf` for no limit."
    )


class SkipBudget:
    """The time for one attempt to reach a position.

    The time starts with the first call of `record`.

    Args:
        seconds: The limit.
        clock: Returns the time.
        log: Logs a progress message.
        is_steady: Whether the first elements predict the time for the others, unlike with a cache.

    Attributes:
        is_spent: Whether the attempt has been given up. The caller may set it too.
    """

    def __init__(
        self,
        seconds: float,
        clock: Callable[[], float],
        log: Callable[[str], None],
        is_steady: bool = True,
    ) -> None:
        self.is_spent = False
        self.clock = clock
        self._seconds, self._log, self._is_steady = seconds, log, is_steady
        self._began: float | None = None
        self._next_log_seconds = _FIRST_LOG_SECONDS

    def record(self, done: int, total: int, seconds: float) -> None:
        """Records that one part of the pipeline has skipped `done` elements in `seconds`."""
        now = self.clock()
        self._began = now if self._began is None else self._began
        elapsed, remaining = now - self._began, seconds * (total - done) / max(done, 1)
        has_forecast = self._is_steady and seconds >= _FIRST_LOG_SECONDS
        is_hopeless = has_forecast and remaining > _FORECAST_MARGIN * self._seconds
        self.is_spent |= elapsed >= self._seconds or is_hopeless
        if done and elapsed >= self._next_log_seconds:
            self._next_log_seconds = elapsed + _LOG_SECONDS
            self._log(
                f"is skipping input that the job has trained on: {done} of {total} elements, "
                f"about {remaining:.0f} s left"
            )


class SkipChunks:
    """Divides `total` elements into chunks, between which the budget is checked."""

    def __init__(self, budget: SkipBudget, total: int) -> None:
        self.done = 0
        self._budget, self._total = budget, total
        self._size = 0
        self._began = self._last = 0.0

    def next_size(self) -> int:
        """Completes a chunk; returns the next one's size, or 0 at the end or without time."""
        now = self._budget.clock()
        self.done += self._size
        if not self.done:
            self._began = now
        if self.done < self._total:
            self._budget.record(self.done, self._total, now - self._began)
        wanted = 2 * self._size if now - self._last < _CHUNK_SECONDS else self._size // 2
        self._size = 0 if self._budget.is_spent else min(max(wanted, 1), self._total - self.done)
        self._last = now
        return self._size
