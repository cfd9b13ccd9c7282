"""Lines for people. Nobody who writes one depends on whether that can be done."""

import contextlib
import signal
from collections.abc import Callable


def unfailing(write: Callable[[str], None]) -> Callable[[str], None]:
    """Returns what writes a line if that can be done, and else does nothing.

    A disk may be full, and a pipe may have lost its reader. A terminal may stop those that write to
    it in the background (`stty tostop`), but not while they block its signal.
    """

    def say(text: str) -> None:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            with contextlib.suppress(Exception):
                write(text)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    return say
