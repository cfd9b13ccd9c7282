"""How often services have failed, and what a worker says when it gives them up. Pure."""

from tf_syncdist.errors import ServiceError

# A service ends after so many errors within a minute. If the next one fails as often, the job does.
END_FAILURES, MOST_FAILURES, _MINUTE = 3, 6, 60.0
# So long another service is waited for after one has ended by its errors.
FAILED_SECONDS = 5.0


class Failures:
    """The errors of services within the last minute, of which a worker was told."""

    def __init__(self) -> None:
        self._errors: list[tuple[float, ServiceError]] = []

    def add(self, error: ServiceError, now: float) -> bool:
        """Takes note of an error; returns whether its service ends after it."""
        self._errors.append((now, error))
        return len(self._errors) % END_FAILURES == 0

    def as_often_as(self, times: int, now: float) -> ServiceError | None:
        """Returns an error if services have failed so often."""
        self._errors = [(when, error) for when, error in self._errors if when > now - _MINUTE]
        if len(self._errors) < times:
            return None
        return ServiceError(
            f"Expected the aggregation service to work. Received: {len(self._errors)} errors "
            f"within a minute. {self._errors[-1][1]} This is an error of tf_syncdist; the "
            "service's log has more."
        )


def went_away(address: str, how: str, task: str, may_move: bool) -> ServiceError:
    """Returns the error of a worker that has waited in vain for the service of a task."""
    hint = f"Look at the log of {task}; if its machine is lost, give it another address."
    if may_move:
        hint = "Another machine takes over while more than half of the workers are left."
    elif task == "worker 0":
        hint = "Without a `ps` task it lives and dies with worker 0; look at that task's log."
    return ServiceError(
        f"The aggregation service at {address} went away: {how}. {hint} Start the job again "
        "from its last backup, and raise `connect_timeout_seconds` if a task takes longer to "
        "be started again."
    )
