"""The batches whose gradients an optimizer has accumulated, but not yet all-reduced. Pure."""

from typing import NamedTuple

from tf_syncdist.balancing.proportions import Shares
from tf_syncdist.step.runtime.interfaces import Accumulation, Batch, Snapshot, StepRecord


class Microbatch(NamedTuple):
    """One batch of an update, with what it takes to compute it as its own step did."""

    batch: Batch
    step: int
    snapshot: Snapshot


class OpenUpdate:
    """Belongs to a train function, because an update may span several `fit` calls.

    Attributes:
        microbatches: The update's batches by their positions, as far as this worker has them.
        site: The function that has computed the last of them.
        shares: Those that its next step must keep; `None` between two updates.
        began: Its first step.
        length: How many steps it has so far.
        computes_since: The step after the last one that this worker has not computed.
        counted_until: The first step whose metrics are not in the totals yet.
        has_rounds: Whether its steps so far have had all-reduces, as for batch normalization.
    """

    def __init__(self, began: int = 0) -> None:
        self.microbatches: dict[int, Microbatch] = {}
        self.site: StepRecord | None = None
        self.shares: Shares | None = None
        self.began, self.computes_since, self.counted_until = began, 0, 0
        self.length, self.has_rounds = 0, False

    def add(self, accumulation: Accumulation, added: Microbatch | None, shares: Shares) -> bool:
        """Records a step and its batch, if any; returns whether all earlier batches are known."""
        position = accumulation.position()
        self.has_rounds &= position > 0
        earlier = {
            number: each
            for number, each in self.microbatches.items()
            if number < position and not each.snapshot.was_assigned(accumulation)
        }
        self.microbatches = earlier | ({} if added is None else {position: added})
        self.length = position + 1
        self.shares = None if position + 1 == accumulation.period else shares
        return len(earlier) == position

    def release_if_complete(self) -> None:
        if self.shares is None:
            self.microbatches, self.site = {}, None
