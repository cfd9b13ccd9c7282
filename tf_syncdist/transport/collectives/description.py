"""Describes a collective: its name, whom it waits for, and how long its result is kept."""

import dataclasses
import enum
from collections.abc import Collection

from tf_syncdist.proto import tf_syncdist_pb2 as pb

Key = tuple[str, tuple[int, ...]]


def key_of(message: pb.CollectiveKey) -> Key:
    return message.name, tuple(message.index)


class Yields(enum.IntEnum):
    """Which of two collectives stops waiting if each waits for the workers of the other."""

    NEVER = 0
    LAST = 1
    SECOND = 2
    FIRST = 3


@dataclasses.dataclass(frozen=True)
class Collective:
    """One collective. A caller defines a constant with the rules, and numbers its uses with `at`.

    Attributes:
        name: Says what is sent. Messages to the user quote it.
        wait: Whom the aggregator waits for; see `WaitFor` in the protocol.
        yields: How readily it stops waiting for workers that have skipped it.
        is_ordered: Whether a result with a higher index proves that all workers have passed it.
        pinned: How many of the latest results of this name the job state keeps. They must be small.
        is_replayable: Whether workers keep results of earlier steps, for a worker that restarts
            after a failover.
        index: Distinguishes it from others of the same name; identical on all workers.
        step: The number of steps that this worker has completed. A worker that has begun a later
            step is not awaited. `None` if the workers' steps are unrelated.
        among: If not empty, only these workers are awaited.
        patience_seconds: If not 0, it closes that long after the first worker with data arrives.
        timeout_seconds: Replaces the session's deadline. The wait then evicts no hung worker.
    """

    name: str
    wait: pb.WaitFor = pb.WAIT_FOR_CUTOFF
    yields: Yields = Yields.NEVER
    is_ordered: bool = False
    pinned: int = 0
    is_replayable: bool = False
    index: tuple[int, ...] = ()
    step: int | None = None
    among: Collection[int] = ()
    patience_seconds: float = 0.0
    timeout_seconds: float | None = None

    def at(self, step: int | None, *index: int) -> Collective:
        """Returns one use of this collective. Without an `index`, the step identifies it."""
        return dataclasses.replace(self, step=step, index=index or (step or 0,))

    @property
    def key(self) -> Key:
        return self.name, self.index

    def header(self) -> pb.CollectivePart:
        """Returns a worker's message for this collective, without the fields about its data."""
        rule = pb.WaitRule(
            wait_for=self.wait,
            among=self.among,
            patience_seconds=self.patience_seconds,
            yields=self.yields,
            is_ordered=self.is_ordered,
        )
        return pb.CollectivePart(
            key=pb.CollectiveKey(name=self.name, index=self.index),
            step=self.step,
            rule=rule,
            pinned=self.pinned,
            is_replayable=self.is_replayable,
        )
