"""Finds a worker whose weights have diverged, from fingerprints that accompany a reduction.

The reduction carries one worker's fingerprints, and a checksum of each worker's. Only if those
checksums differ do the workers gather all fingerprints, and vote; see `weight_vote.py`.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.hashing import stable_hash
from tf_syncdist.propagation.variable_matching import name_in_script
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.weight_vote import Ballot, elect
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination, Term
from tf_syncdist.transport.session.collectives import Reduced
from tf_syncdist.transport.session.session import Session

# The name of a variable, and the latest section that used it; see `variable_matching.py`.
VariableKey = tuple[str, int]

# It waits for stragglers too, whose votes may break a tie.
_VOTE = Collective("vote on diverged weights", pb.WAIT_FOR_ALL)
_MAX_VOTE_SECONDS = 60.0
# A reduction represents integers up to this one exactly.
_MAX_CHECKSUM = 2**53


class Divergence(NamedTuple):
    """The worker whose weights count, and the variables in which this worker differs from it."""

    source: int
    names: list[str]


class WeightFingerprints:
    """The fingerprints of one worker's variables.

    Args:
        session: The worker's session.
        controller: Its step controller.
        fingerprints: The key of each variable, and a hash of its value.
        assigned: The variables that the script has assigned since the last comparison.
        has_nan: Returns whether a variable contains NaN. Only a vote calls it.
    """

    def __init__(
        self,
        session: Session,
        controller: RunController,
        fingerprints: Sequence[tuple[VariableKey, int]] = (),
        assigned: Sequence[VariableKey] = (),
        has_nan: Callable[[], bool] = bool,
    ) -> None:
        self._session, self._controller, self._has_nan = session, controller, has_nan
        self._worker = session.config.worker
        self._names = {stable_hash(key): name_in_script(key[0]) for key, _ in fingerprints}
        self._own = {stable_hash(key): fingerprint for key, fingerprint in fingerprints}
        self._assigned = np.array([stable_hash(key) for key in assigned], np.uint64)
        self._rows = np.array([*self._own.items()], np.uint64)

    @property
    def terms(self) -> list[Term]:
        """These must be the last two terms of a reduction."""
        # For each worker that can vote, a checksum of which variables it has, and of their values.
        checksums = np.zeros((self._session.config.num_workers, 2))
        if self._own and not self._controller.step.is_ahead:
            hashes = stable_hash(sorted(self._own)), stable_hash(sorted(self._own.items()))
            checksums[self._worker] = [1 + value % _MAX_CHECKSUM for value in hashes]
        return [(Combination.SUM, checksums), (Combination.ONE, self._rows)]

    def compare_with_source(self, reduced: Reduced) -> Divergence:
        """Compares this worker with the source of a reduction, whatever the majority holds."""
        return self._compare(reduced.source, dict(reduced.values[-1].tolist()))

    def compare_with_majority(self, collective: Collective, reduced: Reduced) -> Divergence:
        """Holds a vote if the workers differ. All must call it, right after `collective`."""
        checksums = {(keys, values) for keys, values in reduced.values[-2].tolist() if keys}
        if len(checksums) < 2:
            return self.compare_with_source(reduced)
        # Workers that merely hold different sets of variables must not always await stragglers.
        is_certain = len({keys for keys, _ in checksums}) < len(checksums)
        ballots = self._gather_ballots(collective, among=() if is_certain else reduced.workers)
        if not ballots:
            return self.compare_with_source(reduced)
        source, is_tied = elect(ballots)
        if is_tied and source == self._worker:
            self._controller.notices.say_once(
                "the workers' weights differ and no version has a majority, so all continue with "
                f"worker {source}'s. If the loss jumps, test the memory of that worker's host",
                is_common=False,
            )
        return self._compare(source, ballots[source].fingerprints)

    def resync(self, divergence: Divergence) -> None:
        """Restores the training state from the source worker, if any variable differs from its."""
        if divergence.names:
            self._controller.state.resync(divergence.source, divergence.names)

    def _gather_ballots(self, after: Collective, among: Sequence[int]) -> dict[int, Ballot]:
        seconds = min(_MAX_VOTE_SECONDS, self._session.config.timeout_seconds / 2)
        vote = _VOTE.at(after.step, stable_hash(after.key))
        vote = dataclasses.replace(vote, among=among, patience_seconds=seconds, yields=after.yields)
        own = None
        if self._own and not self._controller.step.is_ahead:
            own = self._rows, self._assigned, self._has_nan(), not self._controller.step.is_reliable
        ballots = {}
        for worker, value in self._session.collectives.all_gather(vote, own).values.items():
            if value is not None:
                rows, assigned, *flags = value
                ballots[worker] = Ballot(dict(rows.tolist()), assigned.tolist(), *flags)
        return ballots

    def _compare(self, source: int, expected: Mapping[int, int]) -> Divergence:
        if self._controller.step.is_ahead or source == self._worker:
            return Divergence(source, [])
        differing = (key for key, own in self._own.items() if expected.get(key, own) != own)
        return Divergence(source, [self._names[key] for key in differing])
