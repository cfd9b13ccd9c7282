"""Finds a worker whose weights have diverged, from fingerprints that accompany a reduction."""

from collections.abc import Sequence

import numpy as np

from tf_syncdist.hashing import stable_hash
from tf_syncdist.propagation.variable_matching import name_in_script
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.transport.collectives.reductions import Combination, Term
from tf_syncdist.transport.session.collectives import Reduced

# The name of a variable, and the latest section that used it; see `variable_matching.py`.
VariableKey = tuple[str, int]


class WeightFingerprints:
    """The fingerprints of one worker's variables.

    Args:
        fingerprints: The key of each variable, and a hash of its value.
        worker: The index of this worker.
        controller: Its step controller.
    """

    def __init__(
        self,
        fingerprints: Sequence[tuple[VariableKey, int]],
        worker: int,
        controller: RunController,
    ) -> None:
        self._worker, self._controller = worker, controller
        self._names = [name_in_script(name) for (name, _), _ in fingerprints]
        self._rows = [(stable_hash(key), fingerprint) for key, fingerprint in fingerprints]

    @property
    def term(self) -> Term:
        """Copies the source worker's fingerprints. It must be the last term of a reduction."""
        return Combination.ONE, np.array(self._rows, np.uint64)

    def diverged(self, reduced: Reduced) -> list[str]:
        """Returns the names of the variables that differ from the source worker's."""
        if self._controller.is_ahead or reduced.source == self._worker:
            return []
        expected = dict(reduced.values[-1].tolist())
        return [
            name
            for name, (key, fingerprint) in zip(self._names, self._rows, strict=True)
            if expected.get(key, fingerprint) != fingerprint
        ]

    def resync_if_diverged(self, reduced: Reduced) -> None:
        """Restores the training state from the source worker, if any variable differs from its."""
        if names := self.diverged(reduced):
            self._controller.state.resync(reduced.source, names)
