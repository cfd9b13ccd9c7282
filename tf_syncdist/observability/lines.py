"""Log output: the default setup of the "tf_syncdist" logger, and writes that never raise."""

import contextlib
import logging
import signal
import sys
from collections.abc import Callable
from typing import Any


def unfailing(write: Callable[[str], None]) -> Callable[[str], None]:
    """Wraps `write` so that a failure to write a log line cannot stop training.

    The wrapper ignores errors, such as a full disk or a broken pipe. It also blocks SIGTTOU, with
    which a terminal suspends background processes that write to it (`stty tostop`).
    """

    def say(text: str) -> None:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            with contextlib.suppress(Exception):
                write(text)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    return say


@unfailing
def _write_to_stderr(text: str) -> None:
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


class _StderrHandler(logging.Handler):
    """Writes to the current `sys.stderr`, which notebooks and `redirect_stderr` replace."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            _write_to_stderr(self.format(record))
        except Exception:  # noqa: BLE001 - as in the standard handlers, formatting must not raise
            self.handleError(record)


class _PackageLogger(logging.Logger):
    """Keeps its output when `logging.config` configures other loggers.

    `dictConfig` and `fileConfig` disable each existing logger that they do not name. Whether this
    one exists by then depends only on the order of the script's imports.
    """

    # The user's choice, if any.
    _propagate: bool | None = None

    def __setattr__(self, name: str, value: Any) -> None:
        # The module disables loggers for no other reason; the user's own assignment still counts.
        if name == "disabled" and value:
            if sys._getframe(1).f_globals.get("__name__") == "logging.config":
                return
        super().__setattr__(name, value)

    @property
    def propagate(self) -> bool:
        """By default, only without handlers, as after a `dictConfig` that sets just the level."""
        return not self.handlers if self._propagate is None else self._propagate

    @propagate.setter
    def propagate(self, value: bool) -> None:
        self._propagate = value


def configure_logger() -> None:
    """Makes the "tf_syncdist" logger print each warning once on stderr.

    The logger has its own level and does not propagate, because absl, Ray and pytest configure the
    root logger, which would hide or repeat messages. The package calls this function on import, so
    that it does not override the user's later settings. Earlier settings stay, too.
    """
    logger = logging.getLogger("tf_syncdist")
    if isinstance(logger, _PackageLogger):
        return
    propagates = logger.propagate
    # The user may already hold this logger, and may have chosen the class of all loggers.
    logger.__class__ = type("Logger", (_PackageLogger, type(logger)), {})
    if logger.handlers:
        logger.propagate = propagates
    else:
        handler = _StderrHandler()
        handler.setFormatter(logging.Formatter("tf_syncdist: %(message)s"))
        logger.addHandler(handler)
    if logger.level == logging.NOTSET:
        logger.setLevel(logging.WARNING)
