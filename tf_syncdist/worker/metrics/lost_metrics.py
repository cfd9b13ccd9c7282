"""Warns when a worker leaves the job before its training metrics have been combined.

That can happen only where no round carries them: in custom loops, elastic jobs and under a cutoff.
"""

from collections.abc import Callable, Collection

from tf_syncdist.transport.session.session import Session


class LostMetrics:
    """Compares the job's members at a metric reduction with those that had a share before it."""

    def __init__(self, session: Session, log: Callable[[str], None]) -> None:
        self._session, self._log = session, log
        self._initial: dict[int, int] = {}
        self._shares: tuple[int, ...] = ()

    def begin_step(self) -> None:
        shares = self._session.worker_shares
        if not self._initial or shares != self._shares:
            # A worker without a share computes no examples, so it has no metrics to lose.
            computing = {w: i for w, i in self._incarnations().items() if not shares or shares[w]}
            self._initial, self._shares = computing | self._initial, shares

    def forget(self) -> None:
        """Replaces `warn` after a reduction whose metrics the rounds have carried."""
        self._initial = {}

    def warn(self, contributors: Collection[int], uses_first_only: bool) -> None:
        """Warns if a member has been restarted, or has left without contributing its metrics.

        Args:
            contributors: The workers whose metrics the reduction has received.
            uses_first_only: Whether the first contributor's metrics stand for those of all.
        """
        initial, self._initial = self._initial, {}
        if not initial:
            return
        current = self._incarnations()
        # A contributor may have finished its script since.
        survivors = [
            worker
            for worker, incarnation in initial.items()
            if current.get(worker, incarnation if worker in contributors else None) == incarnation
        ]
        # A straggler reads the reduction late, when other stragglers may have finished normally.
        reporter = min((worker for worker in survivors if worker in contributors), default=None)
        if uses_first_only and reporter == min(contributors, default=None):
            return
        if self._session.config.repeats_rounds:
            # A worker that is still catching up is not awaited, although it has its metrics.
            survivors = [worker for worker in survivors if worker in contributors]
        if len(survivors) < len(initial) and self._session.config.worker == reporter:
            self._log(
                "a worker was lost during this epoch, so the epoch's training metrics omit the "
                "examples that it had computed, although the model was trained on them. Let "
                "callbacks monitor a validation metric if they need exact values"
            )

    def _incarnations(self) -> dict[int, int]:
        state = self._session.job_state.message
        return dict(zip(state.members, state.processes, strict=False))
