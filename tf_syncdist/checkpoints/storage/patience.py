"""Gives storage calls a deadline, and retries those that fail with a transient error."""

import dataclasses
import errno
import threading
import time
from collections.abc import Callable
from concurrent import futures

# Errors that need a person. All others, such as EIO, ESTALE or a lost connection, may pass.
_PERMANENT_CLASSES = (FileNotFoundError, FileExistsError, PermissionError, NotADirectoryError)
_PERMANENT_ERRNOS = (
    *(errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EISDIR, errno.ELOOP),
    *(errno.ENAMETOOLONG, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP),
)

# A call cannot be interrupted, and each one that hangs may hold a checkpoint in memory.
_MAX_HUNG_CALLS = 3


@dataclasses.dataclass(frozen=True)
class StorageLimits:
    """How long to wait for a storage.

    Attributes:
        pauses: The seconds before each retry. They add up to less than SIGTERM's grace period.
        seconds: The deadline of a call that transfers no data.
        bytes_per_second: A transfer may be this slow.
    """

    pauses: tuple[float, ...] = (0.5, 1.0, 2.0, 4.0, 8.0)
    seconds: float = 30.0
    bytes_per_second: float = 0.5e6


def is_transient(error: OSError) -> bool:
    return not isinstance(error, _PERMANENT_CLASSES) and error.errno not in _PERMANENT_ERRNOS


class Patience:
    """Runs the calls to one storage.

    Args:
        limits: The deadlines and pauses.
        on_retry: Called with the first error of a call that will be retried.
    """

    def __init__(self, limits: StorageLimits, on_retry: Callable[[OSError], None]) -> None:
        self._limits = limits
        self._on_retry = on_retry
        self._hung: list[threading.Thread] = []

    def call[T](self, action: Callable[[], T], nbytes: int = 0) -> T:
        """Returns the result of an action that may be repeated, and that transfers `nbytes`.

        Raises:
            OSError: If the error is permanent, or outlasts the retries.
            TimeoutError: If the action misses its deadline. It may still take effect later.
        """
        seconds = self._limits.seconds + nbytes / self._limits.bytes_per_second
        for number, pause in enumerate(self._limits.pauses):
            outcome = self._attempt(action, seconds)
            error = outcome.exception()
            if not (isinstance(error, OSError) and is_transient(error)):
                return outcome.result()
            if number == 0:
                self._on_retry(error)
            time.sleep(pause)
        return self._attempt(action, seconds).result()

    def _attempt[T](self, action: Callable[[], T], seconds: float) -> futures.Future[T]:
        """Returns a completed future, or raises `TimeoutError` after `seconds`."""
        self._hung = [thread for thread in self._hung if thread.is_alive()]
        if len(self._hung) >= _MAX_HUNG_CALLS:
            raise TimeoutError(f"the storage has not answered {len(self._hung)} earlier calls")
        outcome: futures.Future[T] = futures.Future()

        def run() -> None:
            try:
                outcome.set_result(action())
            except BaseException as error:  # noqa: BLE001 - the calling thread raises it
                outcome.set_exception(error)

        # A daemon, because a call to a dead mount must not keep the process alive.
        thread = threading.Thread(target=run, name="tf_syncdist_storage", daemon=True)
        thread.start()
        if not futures.wait([outcome], seconds).done:
            self._hung.append(thread)
            raise TimeoutError(f"the storage did not answer within {seconds:.0f} s")
        return outcome
