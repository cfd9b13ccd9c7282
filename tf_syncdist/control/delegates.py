"""Chooses the workers that inform all shards about a round on behalf of its other contributors.

Shards have no connections to each other. If every worker sent every shard a separate end-of-step
report, control messages would be as numerous as the gradient slices.

So only the coordinator gets every `StepFinished` at once. Other shards get it from the delegates
and late workers; the rest send it with their next gradients, or before any longer wait. Likewise,
`StepOver` normally goes only to the workers that have not contributed.
"""

from collections.abc import Collection, Sequence

# A round is delayed only if all of them pause at the same time.
NUM_DELEGATES = 3


def has_delegates(contributors: Collection[int]) -> bool:
    """Returns whether a round has enough contributors for some of them to stay quiet."""
    return len(contributors) > NUM_DELEGATES


def delegates_of(contributors: Sequence[int]) -> list[int]:
    """Returns the delegates among a round's contributors, which are in their order of arrival.

    They are far apart in that order, because workers that arrive together often share a host.
    """
    last = len(contributors) - 1
    return [contributors[rank * last // (NUM_DELEGATES - 1)] for rank in range(NUM_DELEGATES)]
