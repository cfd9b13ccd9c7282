"""One global batch of `fit`, for `step/runtime/repeats.py`."""

import contextvars
import dataclasses
from collections.abc import Callable
from typing import Any

from tf_syncdist.balancing.proportions import Shares
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.tf_internals import variables


@dataclasses.dataclass(eq=False)
class FitBatch:
    """Implements `Batch`.

    Attributes:
        step: Calls the traced step with a part.
        part: This worker's part for `shares`.
        shares: The shares of the first attempt.
        part_for: Returns the part for other shares.
        usual_shares: The shares that the user has chosen the batch size for.
    """

    step: Callable[[Part], Any]
    part: Part
    shares: Shares
    part_for: Callable[[Shares], Part]
    usual_shares: Shares
    _context: contextvars.Context = dataclasses.field(default_factory=contextvars.copy_context)

    def compute(self, shares: Shares) -> Any:
        return self.step(self.part if shares == self.shares else self.part_for(shares))

    def in_own_context(self, work: Callable[[], Any]) -> None:
        # A callback may be in a trace or in a layer's call, whose settings belong to its thread.
        variables.untraced(lambda: self._context.run(work))
