"""The lock of a job, which never exposes state that an unexpected error left half updated."""

import threading
from collections.abc import Callable

from tf_syncdist.aggregation.rounds.round_events import RoundError
from tf_syncdist.aggregation.workers.outbox import Refused
from tf_syncdist.transport.wire.messages import WireError

# These reject one message before it has changed anything.
_REJECTIONS = (Refused, RoundError, WireError)


class JobLock:
    """A mutex that reports an unexpected exception before it is released.

    Without this, another thread could take the lock between the exception and its handler, and
    publish a sum that counts a gradient which was never added.

    Attributes:
        on_error: Called with the exception while the lock is still held. It must stop the job.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self.on_error: Callable[[Exception], None] = lambda error: None

    def __enter__(self) -> None:
        self._mutex.acquire()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if isinstance(error, Exception) and not isinstance(error, _REJECTIONS):
                self.on_error(error)
        finally:
            self._mutex.release()

    def condition(self) -> threading.Condition:
        """Returns a condition variable on which a holder of this lock can wait."""
        return threading.Condition(self._mutex)
