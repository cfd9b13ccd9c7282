"""Log output: the default setup of the "tf_syncdist" logger, and writes that never raise."""

import contextlib
import logging
import signal
import sys
from collections.abc import Callable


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


def configure_logger() -> None:
    """Makes the "tf_syncdist" logger print each warning once on stderr.

    The logger has its own level and does not propagate, because absl, Ray and pytest configure the
    root logger, which would hide or repeat messages. The package calls this function on import, so
    that it does not override the user's later settings.
    """
    logger = logging.getLogger("tf_syncdist")
    if any(isinstance(handler, _StderrHandler) for handler in logger.handlers):
        return
    handler = _StderrHandler()
    handler.setFormatter(logging.Formatter("tf_syncdist: %(message)s"))
    logger.addHandler(handler)
    logger.propagate = False
    if logger.level == logging.NOTSET:
        logger.setLevel(logging.WARNING)
