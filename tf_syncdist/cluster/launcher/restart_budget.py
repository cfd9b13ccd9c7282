"""Decides whether and when a failed task is restarted. No I/O or clocks.

One failure costs one restart. A failing host often ends its tasks first, so the launcher sees a
task's exit, restarts the task, and only then loses the host. It then repeats that restart without
counting it again. This depends on when the host failed, not on when the launcher noticed. A task
that brings its host down again and again still uses up its restarts, because a repeated restart
that has reached the host does not extend the period in which host failures are free.
"""

import math
from typing import NamedTuple

# The pause before a restart doubles each time, so that a transient cause has time to clear.
_FIRST_PAUSE_SECONDS = 0.5
_MAX_PAUSE_SECONDS = 30.0
# The failure of a task that has run this long is unrelated to the previous one.
_HEALTHY_SECONDS = 300.0
# A host failure up to this long after a restart belongs to the failure that caused the restart.
_SAME_FAILURE_SECONDS = 10.0
# The pause before a restart is repeated on a host that is down, such as one that reboots.
_REPEAT_PAUSE_SECONDS = 3.0


class RestartLimit(NamedTuple):
    """At most `max_restarts` restarts of a task within any period of `window_seconds`."""

    max_restarts: int
    window_seconds: float = math.inf


class Failure(NamedTuple):
    """The end of one attempt to run a task.

    Attributes:
        started_at: When the launcher began the attempt.
        noticed_at: When the launcher learned of the end.
        host_failed_at: When the host began to shut down or was last heard from, if the attempt
            ended with its host after a successful login.
        is_unreachable: Whether the login to the host failed.
        launched_at: When the host's agent created the process, if it did.
    """

    started_at: float
    noticed_at: float
    host_failed_at: float | None = None
    is_unreachable: bool = False
    launched_at: float | None = None


class Restart(NamedTuple):
    """A planned restart. One that repeats the previous restart is not counted."""

    pause_seconds: float
    is_repeat: bool


class RestartBudget:
    """The recent restarts of one task."""

    def __init__(self) -> None:
        # When each restart stops counting, in ascending order.
        self._expiries: list[float] = []
        self._pause = 0.0
        self._same_failure_until = -math.inf
        self._first_login_at = -math.inf

    def plan(self, failure: Failure, limit: RestartLimit, login_seconds: float) -> Restart | None:
        """Returns the restart that follows `failure`; `None` if no restart is left.

        A restart whose login fails is repeated for `login_seconds`.
        """
        now = failure.noticed_at
        if failure.is_unreachable and not self.is_login_overdue(now, login_seconds):
            return Restart(_REPEAT_PAUSE_SECONDS, is_repeat=True)
        host_failed_at = failure.host_failed_at
        if host_failed_at is not None and self._is_same_failure(failure, host_failed_at):
            self._first_login_at = now + _REPEAT_PAUSE_SECONDS
            if host_failed_at <= failure.started_at:
                # The task has not run, so it cannot have brought the host down.
                self._same_failure_until = self._first_login_at + _SAME_FAILURE_SECONDS
            return Restart(_REPEAT_PAUSE_SECONDS, is_repeat=True)
        pause = self.spend(now, now - failure.started_at, limit)
        if pause is None:
            return None
        self._first_login_at = now + pause
        self._same_failure_until = self._first_login_at + _SAME_FAILURE_SECONDS
        return Restart(pause, is_repeat=False)

    def _is_same_failure(self, failure: Failure, host_failed_at: float) -> bool:
        # The time before the launch does not count. A new agent may spend it waiting for the old
        # agent's tasks, which save their checkpoints while the host shuts down.
        launched_at = host_failed_at if failure.launched_at is None else failure.launched_at
        waited_seconds = max(0.0, min(launched_at, host_failed_at) - failure.started_at)
        return host_failed_at - waited_seconds < self._same_failure_until

    def is_login_overdue(self, now: float, login_seconds: float) -> bool:
        """Returns whether the latest restart has had `login_seconds` to log in to its host."""
        return now - self._first_login_at >= login_seconds

    def used(self, now: float) -> int:
        """Returns the number of restarts that count against the limit."""
        return sum(expiry > now for expiry in self._expiries)

    def seconds_until_refill(self, now: float) -> float:
        """Returns when the task regains a restart; infinity if it never does."""
        return next((expiry - now for expiry in self._expiries if expiry > now), math.inf)

    def spend(self, now: float, uptime_seconds: float, limit: RestartLimit) -> float | None:
        """Counts a restart and returns the pause before it; `None` if no restart is left."""
        self._expiries = [expiry for expiry in self._expiries if expiry > now]
        if len(self._expiries) >= limit.max_restarts:
            return None
        self._expiries.append(now + limit.window_seconds)
        if not self._pause or uptime_seconds >= _HEALTHY_SECONDS:
            self._pause = _FIRST_PAUSE_SECONDS
        else:
            self._pause = min(2 * self._pause, _MAX_PAUSE_SECONDS)
        return self._pause
