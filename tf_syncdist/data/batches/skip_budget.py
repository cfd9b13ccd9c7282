"""Reports how far a worker has skipped its input, and applies the user's limit. No TensorFlow."""

import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from tf_syncdist.cluster import skip_count

_log = logging.getLogger("tf_syncdist")

LIMIT_VARIABLE = "TF_SYNCDIST_SKIP_SECONDS"
# The time until the first progress message, and between later ones.
_FIRST_LOG_SECONDS, _LOG_SECONDS = 10.0, 30.0
# How often the meters of a pipeline are read.
_POLL_SECONDS = 0.1


def limit_seconds() -> float:
    """Returns how long a worker may skip input."""
    text = os.environ.get(LIMIT_VARIABLE) or "inf"
    with contextlib.suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    raise ValueError(
        f"{LIMIT_VARIABLE} must be a number of seconds, at least 0. Received: "
        f"{LIMIT_VARIABLE}={text!r}. Unset it for no limit."
    )


class SkipProgress:
    """Counts skipped elements as progress of the job, and logs their number.

    Args:
        seconds: The limit. It counts from the first element on, because training would have to fill
            the pipeline's buffers too.
        clock: Returns the time.

    Attributes:
        is_spent: Whether the limit has been reached.
    """

    def __init__(
        self, seconds: float = math.inf, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.is_spent = seconds <= 0
        self._seconds, self._clock = seconds, clock
        self._done, self._deadline = 0, math.inf
        self._next_log = clock() + _FIRST_LOG_SECONDS

    def record(self, done: int, total: int) -> None:
        now = self._clock()
        if done != self._done:
            self._done, self._deadline = done, min(self._deadline, now + self._seconds)
            skip_count.advance()
            if now >= self._next_log:
                self._next_log = now + _LOG_SECONDS
                _log.warning(
                    "skipping input that the job has trained on: %d of %d elements", done, total
                )
        self.is_spent |= now >= self._deadline

    def over[Element](self, elements: Collection[Element]) -> Iterator[Element]:
        """Yields the elements that a loop skips, until the limit is reached."""
        for done, element in enumerate(elements, start=1):
            if self.is_spent:
                return
            yield element
            self.record(done, len(elements))


class Meter(NamedTuple):
    """A place in a pipeline at which elements are skipped without a call of Python code.

    Attributes:
        total: How many elements it has to skip.
        count_done: Returns how many it has skipped.
        stop: Makes the pipeline fail instead of skipping the others.
    """

    total: int
    count_done: Callable[[], int]
    stop: Callable[[], object] = lambda: None


class SkipBudget:
    """One attempt of a pipeline to reach a position, within `seconds`."""

    def __init__(self, seconds: float = math.inf) -> None:
        self._progress = SkipProgress(seconds)
        self._meters: list[Meter] = []
        self._is_stopped = self._progress.is_spent

    def add(self, meter: Meter) -> None:
        self._meters.append(meter)
        if self._is_stopped:
            meter.stop()

    def stop(self) -> None:
        """Gives up the attempt. Any thread may call it."""
        self._is_stopped = True
        for meter in list(self._meters):
            meter.stop()

    @property
    def is_spent(self) -> bool:
        """Whether the attempt was given up before it reached the position."""
        return self._is_stopped and any(one.count_done() < one.total for one in self._meters)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Returns a context in which a thread reads the meters, while the caller is blocked."""
        has_ended = threading.Event()

        def watch() -> None:
            while not has_ended.wait(_POLL_SECONDS):
                meters = list(self._meters)
                done = sum(meter.count_done() for meter in meters)
                self._progress.record(done, sum(meter.total for meter in meters))
                if self._progress.is_spent:
                    self.stop()

        thread = threading.Thread(target=watch, name="tf_syncdist_skipping", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
