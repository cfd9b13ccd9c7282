"""Names and numbers the collectives with which workers save or restore one checkpoint."""

import itertools
from collections.abc import Hashable, Sequence
from typing import Any

from tf_syncdist.hashing import stable_hash
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.collectives.reductions import Term
from tf_syncdist.worker.worker import Worker

# Any host may hold the newest checkpoint, so stragglers are awaited too.
RESTORING = Collective("restored checkpoint", pb.WAIT_FOR_ALL)
# A worker that has reached the end of the epoch has passed a checkpoint within it.
SAVING = Collective("checkpoint", yields=Yields.SECOND)


class CheckpointTeam:
    """The workers at one point in training. All must call the same methods in the same order.

    Args:
        worker: This worker, in a synchronous job of several workers.
        kind: `RESTORING` or `SAVING`.
        point: Distinguishes this point from others at the same step of the same `fit`.

    Attributes:
        size: The number of workers that the job may have, including absent ones.
    """

    def __init__(self, worker: Worker, kind: Collective, *point: Hashable) -> None:
        self.size = worker.role.num_workers
        self._collectives, self._controller = worker.session.collectives, worker.controller
        self._kind, self._epochs = kind, worker.epochs
        self._index = (worker.fit, worker.controller.run, stable_hash(point))
        self._numbers = itertools.count()

    def reduce(self, terms: Sequence[Term], weight: float = 1.0) -> list[Any]:
        return self._collectives.reduce(self._next(), terms, weight).values

    def broadcast(self, value: Any) -> Any:
        """Returns the value of the lowest worker that passes one; `None` if it has been lost."""
        return self._collectives.broadcast(self._next(), value)

    def all_gather(self, value: Any) -> dict[int, Any]:
        return self._collectives.all_gather(self._next(), value).values

    def compare_weights(self) -> None:
        self._epochs.compare_weights(self._next())

    def _next(self) -> Collective:
        return self._kind.at(self._controller.run, *self._index, next(self._numbers))
