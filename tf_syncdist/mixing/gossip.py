"""Gossip: every worker mixes its model with those of partners that it draws at random.

Neither pulling nor pushing preserves the mean of the workers' models.

References:
    Jin, Yuan, Iandola, Keutzer: How to scale distributed deep learning?, arXiv 1611.04581,
    pull-gossip and push-gossip.
"""

from typing import Any

import numpy as np


def drawn(random: np.random.Generator, workers: int) -> int:
    """Returns a partner, each worker as likely as any other, the one that draws included."""
    return int(random.integers(workers))


def pulled(model: Any, partner: Any) -> Any:
    """Returns a model after it has been averaged with the one that was read from a partner.

    A worker that has drawn itself reads nothing, and its model stays as it is.
    """
    return (model + partner) / 2


def pushed(model: Any, total: Any, count: int, drew_itself: bool) -> Any:
    """Returns a model after it has been averaged with the `count` ones that were pushed to it.

    If the worker has just drawn itself as the partner to push to, its own model counts twice.
    """
    weight = 2 if drew_itself else 1
    return (total + weight * model) / (count + weight) if count else model
