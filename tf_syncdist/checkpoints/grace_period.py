"""Defers SIGTERM during a training, and informs the job and the user about it."""

from collections.abc import Callable

from tf_syncdist.checkpoints.participants import Participant
from tf_syncdist.cluster.deferred_termination import DeferredTermination
from tf_syncdist.worker.membership import say


class GracePeriod:
    """Between `begin` and `close`, SIGTERM leaves up to `seconds` for a last checkpoint."""

    def __init__(self, seconds: float, participant: Participant) -> None:
        self._seconds, self._participant = seconds, participant
        self._termination: DeferredTermination | None = None

    @property
    def is_deferred(self) -> bool:
        return self._termination is not None

    @property
    def signaled_at(self) -> float | None:
        """The `time.monotonic()` at which a deferred SIGTERM arrived. Any thread may read it."""
        termination = self._termination
        return None if termination is None else termination.signaled_at

    def begin(self) -> None:
        if not (self._seconds and self._participant.access.is_always_closed):
            return
        self._termination = DeferredTermination(self._seconds, self._warn_of_timeout)
        if self._termination.misses_sigterm:
            self._participant.say_once(
                "SIGTERM will not save a backup, because the script has its own handler. "
                "Remove the handler, or pass `grace_seconds=0` if periodic backups suffice. "
                "With several workers, you can also install it after creating the strategy, "
                "and end it by calling the previous handler"
            )
        self._participant.announce_grace(self._seconds)

    def hold(self, save: Callable[[], None] | None) -> None:
        """Makes SIGTERM call `save` at once, on any thread, and then exit. `None` undoes that."""
        if self._termination is not None:
            self._termination.hold(save)

    def close(self) -> None:
        """Stops deferring, and raises `SystemExit` if SIGTERM has arrived."""
        termination, self._termination = self._termination, None
        if termination is not None:
            termination.close()
            self._participant.announce_grace(0.0)

    def _warn_of_timeout(self) -> None:
        say(
            f"no backup was completed within {self._seconds:g} s of SIGTERM, so the "
            "job will resume from the previous one. If a step or a write takes longer, raise "
            "`grace_seconds` and the scheduler's grace period"
        )
