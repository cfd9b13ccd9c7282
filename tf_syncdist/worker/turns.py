"""Decides which worker evaluates or predicts each batch."""

import dataclasses
from collections.abc import Sequence

from tf_syncdist.data.shares import shares


@dataclasses.dataclass(frozen=True)
class TurnPolicy:
    """Assigns whole batches by the user's shares, or else by the workers' measured speeds.

    Attributes:
        worker_shares: The list that the user has passed, if any.
        may_measure: Whether the assignment, and so the rounding of metrics, may depend on timing.
    """

    worker_shares: shares.Shares = ()
    may_measure: bool = True

    def turns(
        self, workers: Sequence[int], batch_seconds: Sequence[float], batches: int
    ) -> tuple[int, ...]:
        """Returns a cycle of the owners of consecutive batches; see `shares.turns_by_speed`."""
        if self.worker_shares:
            return shares.turns_by_shares(workers, [self.worker_shares[w] for w in workers])
        if self.may_measure:
            return shares.turns_by_speed(workers, batch_seconds, batches)
        return tuple(workers)
