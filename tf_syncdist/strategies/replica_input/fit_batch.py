"""One global batch of `fit`, for `step/runtime/repeats.py`."""

import contextvars
import dataclasses
from collections.abc import Callable
from typing import Any

from tf_syncdist.balancing.proportions import Shares, fractions
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.tf_internals import variable_adapter, variables


@dataclasses.dataclass(eq=False)
class FitBatch:
    """Implements `Batch`.

    Attributes:
        step: Calls the traced step with a part, and the fraction of the batch that it should be.
        worker: This worker's index.
        num_workers: The size of the job.
        part: This worker's part for `shares`.
        shares: The shares of the first attempt.
        part_for: Returns any other part.
        usual_shares: The shares that the user has chosen the batch size for.
    """

    step: Callable[[Part, float], Any]
    worker: int
    num_workers: int
    part: Part
    shares: Shares
    part_for: Callable[[Shares, int | None], Part]
    usual_shares: Shares
    _context: contextvars.Context = dataclasses.field(default_factory=contextvars.copy_context)

    @property
    def size(self) -> int:
        return variable_adapter.select_replica(0, self.part.extent).shape[0]

    def compute(self, shares: Shares, owner: int | None) -> Any:
        is_prepared = (shares, owner) == (self.shares, self.worker)
        fraction = 0.0 if owner is None else fractions(shares, self.num_workers)[owner]
        return self.step(self.part if is_prepared else self.part_for(shares, owner), fraction)

    def in_own_context(self, work: Callable[[], Any]) -> None:
        # A callback may be in a trace or in a layer's call, whose settings belong to its thread.
        variables.untraced(lambda: self._context.run(work))
