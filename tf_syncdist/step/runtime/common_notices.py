"""Logs each message about the whole job once, on one worker."""

from collections.abc import Callable

from tf_syncdist.transport.session.session import Session


class CommonNotices:
    """The messages that this worker has handled.

    Attributes:
        handled: The messages that this worker or another one has logged.
    """

    def __init__(self, session: Session, log: Callable[[str], None]) -> None:
        self._leader = 0
        self.handled: set[str] = set()
        self._session, self._log = session, log

    def follow(self, leader: int) -> None:
        """Names the lowest worker at the start of a `fit`, which speaks for an absent chief."""
        self._leader = leader

    @property
    def speaks_for_job(self) -> bool:
        return self._session.config.worker in (self._leader, self._session.chief)

    def say_once(self, text: str, is_common: bool = True) -> None:
        """Logs a message once. If all workers have it (`is_common`), only one of them logs it."""
        if text not in self.handled and (self.speaks_for_job or not is_common):
            self._log(text)
        self.handled.add(text)
