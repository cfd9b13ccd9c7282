"""Tracks how far a worker has called the callbacks of a `fit`. No I/O, clocks or locks.

A worker that restores a peer's state skips the steps before it, but Keras still calls the hooks
for those steps. So the transfer names the peer's position among the hooks, and the worker adopts
the callbacks' state when it reaches the same position.
"""

import enum
import sys
from typing import NamedTuple

_RETURNED = sys.maxsize


class Hook(enum.IntEnum):
    """The hooks in the order in which Keras can call them without a step in between."""

    EPOCH_BEGIN = 0
    BATCH_END = 1
    BATCH_BEGIN = 2
    EPOCH_END = 3


class HookPosition(NamedTuple):
    """A point in a `fit` that all workers pass. Later points compare as greater.

    Attributes:
        fit: The number of the `fit`.
        epoch: The epoch.
        step: How many steps the job has completed.
        hook: The latest hook that Keras has begun to call on the script's callbacks.
        meetings: How often the callbacks have met the other workers within that hook.
    """

    fit: int
    epoch: int
    step: int
    hook: int
    meetings: int = 0

    @property
    def is_exact(self) -> bool:
        """Whether a peer can stop at the same point, which is not so in the middle of a hook."""
        return self.meetings > 0

    @property
    def has_returned(self) -> bool:
        """Whether all callbacks have returned from the hook."""
        return self.meetings == _RETURNED

    def after_meeting(self) -> HookPosition:
        """Returns the position at a step or a collective, such as `strategy.barrier()`."""
        return self._replace(meetings=self.meetings + 1)

    def after_return(self) -> HookPosition:
        return HookPosition(self.fit, self.epoch, self.step, self.hook, _RETURNED)
