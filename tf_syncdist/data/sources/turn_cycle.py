"""Spreads the turns of workers with unequal shares evenly over a cycle. No TensorFlow."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np


def turn_cycle(shares: Sequence[int]) -> np.ndarray:
    """Returns the worker for each place of a cycle in which worker w has `shares[w]` turns.

    Every run of consecutive places is balanced too.

    Example:

    >>> turn_cycle([3, 0, 1]).tolist()
    [0, 0, 2, 0]
    """
    workers = np.repeat(np.arange(len(shares)), shares)
    times = np.concatenate([(np.arange(share) + 0.5) / share for share in shares if share])
    return workers[np.argsort(times, kind="stable")]


class Portion(NamedTuple):
    """A worker takes `own` of its batches for every `total` steps.

    Attributes:
        own: Its share.
        total: The sum of all shares.
        before: The sum of the lower workers' shares.
    """

    own: int
    total: int
    before: int = 0

    @classmethod
    def of(cls, worker: int, shares: Sequence[int]) -> Portion:
        return cls(shares[worker], sum(shares), sum(shares[:worker]))
