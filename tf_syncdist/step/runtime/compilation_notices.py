"""Announces a worker's traces and compilations to the aggregators, before they begin."""

import contextlib
from collections.abc import Callable, Iterator

from tf_syncdist.step.runtime.compilations import Compilations
from tf_syncdist.transport.session.session import Session


class CompilationNotices:
    """Sends the messages on which `aggregation/rounds/compiling_workers.py` decides."""

    def __init__(
        self, session: Session, compilations: Compilations, clock: Callable[[], float]
    ) -> None:
        self._session, self._compilations, self._clock = session, compilations, clock
        self._traced_step = -1
        self._first_fit: int | None = None

    @contextlib.contextmanager
    def tracing(self, step: int, fit: int) -> Iterator[None]:
        """Returns a context for a trace that delays `step`. Such contexts may be nested."""
        if step != self._traced_step:
            self._traced_step = step
            self.announce(step, fit, is_tracing=True)
        before, started = self._compilations.trace_seconds, self._clock()
        yield
        self._compilations.trace_seconds = before + self._clock() - started

    def announce(self, step: int, fit: int, is_tracing: bool = False) -> None:
        session = self._session
        if self._first_fit is None and not is_tracing:
            self._first_fit = fit
        # In the `fit` that it has rejoined, a restarted worker repeats its peers' compilations.
        has_rejoined = session.started is not None and session.started.in_progress
        seconds = self._compilations.max_wait_seconds(session.config.timeout_seconds, is_tracing)
        if has_rejoined and self._first_fit in (None, fit):
            seconds = 0.0
        session.exchanges.send_compiling(step, seconds)
