"""Logs each message about the whole job once, on one worker."""

from collections.abc import Callable

from tf_syncdist.transport.session.session import Session


class CommonNotices:
    """The messages that this worker has handled.

    Attributes:
        leader: The lowest worker that took part in the start of the latest `fit`. It replaces an
            absent worker 0 even if that remains the chief.
        handled: The messages that this worker or another one has logged.
    """

    def __init__(self, session: Session, log: Callable[[str], None]) -> None:
        self.leader = 0
        self.handled: set[str] = set()
        self._session, self._log = session, log

    @property
    def speaks_for_job(self) -> bool:
        return self._session.config.worker in (self.leader, self._session.chief)

    def say_once(self, text: str, is_common: bool = True) -> None:
        """Logs a message once. If all workers have it (`is_common`), only one of them logs it."""
        if text not in self.handled and (self.speaks_for_job or not is_common):
            self._log(text)
        self.handled.add(text)
