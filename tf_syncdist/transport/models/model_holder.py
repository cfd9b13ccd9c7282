"""A model, or a slice of one, with which others mix theirs: in the service, or in a worker."""

import threading
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.mixing.center_policies import CenterPolicy
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.messages import Parts


class Model(NamedTuple):
    """What is held at a moment.

    Args:
        version: How often it has taken in values; of a worker's own model, how many steps it had
            taken.
        values: Flat arrays. Nobody changes them, so whoever reads them may take its time.
    """

    version: int
    values: Sequence[np.ndarray]


class ModelHolder:
    """Lets others describe, read and mix a model; it takes in values one after the other."""

    def __init__(self, model: Model, policy: CenterPolicy) -> None:
        self.model = model
        self._policy = policy
        # By worker: its last request, and what became of it.
        self._served: dict[int, tuple[int, pb.CenterVerdict, int]] = {}
        self._lock = threading.Lock()

    def replace(self, model: Model) -> Model:
        """Holds another model from now on, and returns the one before."""
        with self._lock:
            before, self.model = self.model, model
        return before

    def serve(
        self, worker: int, request: pb.CenterRequest, values: Sequence[np.ndarray] | None = None
    ) -> Parts:
        """Does what a worker asks for and returns the answer; without values nothing changes."""
        said = pb.CenterValue(slice=request.slice, serial=request.serial, verdict=pb.CENTER_DONE)
        with self._lock:
            model = self.model
            # A worker may have values of a center that died with its service.
            said.staleness = max(0, model.version - request.version)
            if values is not None and self._takes(worker, said):
                mixed = [self._policy.mix(*pair) for pair in zip(model.values, values, strict=True)]
                self.model = Model(model.version + 1, [after for after, _ in mixed])
                model = Model(model.version + 1, [reply for _, reply in mixed])
        return answer(model, said=said)

    def _takes(self, worker: int, said: pb.CenterValue) -> bool:
        """Returns whether a worker's values are taken in, and says what becomes of them."""
        # A worker whose stream broke cannot know whether its last request was served.
        last, verdict, staleness = self._served.get(worker, (-1, said.verdict, 0))
        if last == said.serial:
            said.staleness = staleness
            said.verdict = pb.CENTER_REPEATED if verdict == pb.CENTER_DONE else verdict
            return False
        bound = self._policy.max_staleness
        if bound is not None and said.staleness > bound:
            said.verdict = pb.CENTER_TOO_STALE
        self._served[worker] = (said.serial, said.verdict, said.staleness)
        return said.verdict == pb.CENTER_DONE


def answer(model: Model, with_values: bool = True, said: pb.CenterValue | None = None) -> Parts:
    """Returns what is said of a model, with its values where they are."""
    said = said or pb.CenterValue(verdict=pb.CENTER_DONE)
    said.version = model.version
    buffers = [value.view(np.uint8).data for value in model.values] if with_values else ()
    return Parts(pb.ToWorker(center_value=said), buffers)
