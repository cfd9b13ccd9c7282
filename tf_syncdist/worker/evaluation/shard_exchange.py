"""Exchanges the results of a window of batches, and computes the shards that are missing.

A *shard* is one worker's part of a window. Validation is a single window whose input is sharded;
`strategy.evaluate` and `strategy.predict` have many. Which exchange comes next depends only on the
results of earlier ones, so a worker that has missed one follows the same sequence as the others.
"""

import dataclasses
import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from tf_syncdist.errors import AggregatorUnreachableError, ServiceError, WaitTimeoutError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.collectives.reductions import Combination, Term
from tf_syncdist.transport.session.session import Session

# A script may evaluate on some workers only, while the others continue training.
SHARDS = Collective("evaluation results", pb.WAIT_FOR_ALL, Yields.FIRST)

ShardResult = list[np.ndarray]


class ShardResults(Protocol):
    """Accumulates the results of shards."""

    @property
    def combinations(self) -> Sequence[Combination]:
        """How the aggregator may reduce each array of a shard; empty if workers need all shards."""

    def end_shard(self) -> ShardResult:
        """Returns the results of the batches computed since the last call."""

    def merge(self, shards: Sequence[ShardResult]) -> None:
        """Accumulates the results of all shards of a window, in the order of the workers."""


class Window(NamedTuple):
    """What this worker has of a window after the exchange.

    Attributes:
        shards: The available results by worker. `None` stands for a shard that is in `total`.
        checksum: The checksum on which the workers agree; `None` if no results were received.
        total: The shards that the aggregator has reduced, if it has.
    """

    shards: dict[int, ShardResult | None]
    checksum: int | None = None
    total: ShardResult | None = None

    def complete(
        self, members: Sequence[int], results: ShardResults, compute: Callable[[int], None]
    ) -> None:
        """Merges the shards of `members`; `compute` runs the batches of a missing worker.

        Every worker computes the missing shards, which avoids a second wait.
        """
        for member in members:
            if member not in self.shards:
                compute(member)
                self.shards[member] = results.end_shard()
        shards = [self.total, *(self.shards[member] for member in members)]
        results.merge([shard for shard in shards if shard is not None])


class _Status(enum.IntEnum):
    CONTINUES = 1
    ENDS = 2
    WITHDRAWS = 3


class ShardExchange:
    """The communication of one evaluation or prediction.

    Args:
        session: This worker's session.
        collective: A use of `SHARDS`. The number of each exchange is appended to its index.
        explain: Called with the reason if this worker must compute all remaining batches.

    Attributes:
        worker: The index of this worker.
        members: The workers among which the next window is divided.
        is_open: Whether the other workers expect another exchange.
        batch_seconds: This worker's time for a batch, which the next exchange shares; 0 if unknown.
        seconds_of: That time for each member, as of the last exchange.
    """

    def __init__(
        self, session: Session, collective: Collective, explain: Callable[[str], None]
    ) -> None:
        self._session, self._collective, self._explain = session, collective, explain
        self._count = 0
        self.worker = session.config.worker
        self.members = [self.worker]
        self.is_open = True
        self.batch_seconds = 0.0
        self.seconds_of: dict[int, float] = {}

    def compare(self, checksum: int, why_different: str) -> None:
        """Finds the `members`, and withdraws unless they all have the same checksum."""
        self._exchange(_Status.CONTINUES, checksum, why_different)

    def share(
        self, results: ShardResults, checksum: int | None, why_different: str, is_last: bool
    ) -> Window:
        """Ends this worker's shard, and exchanges its results for those of the other workers.

        Args:
            results: Holds this worker's results.
            checksum: Covers the window's batches and their assignment; `None` without a shard.
            why_different: The explanation if the workers' checksums differ.
            is_last: Whether the input has ended.
        """
        own, window = results.end_shard(), Window({})
        if self.is_open:
            status = _Status.ENDS if is_last else _Status.CONTINUES
            terms = list(zip(results.combinations, own, strict=False))
            window = self._exchange(status, checksum, why_different, [] if terms else own, terms)
        window.shards.setdefault(self.worker, own)
        return window

    def withdraw(self, why: str = "") -> None:
        """Makes all workers compute the remaining batches themselves; explains `why` if given."""
        if why:
            self._explain(why)
        while self.is_open:
            self._try_exchange(_Status.WITHDRAWS, 0, "", [], ())
        self.members = [self.worker]

    def _exchange(
        self,
        status: _Status,
        checksum: int | None,
        why_different: str,
        arrays: Sequence[np.ndarray] = (),
        terms: Sequence[Term] = (),
    ) -> Window:
        outcome = self._try_exchange(status, checksum, why_different, arrays, terms)
        if isinstance(outcome, Window):
            return outcome
        self.withdraw(outcome)
        return Window({})

    def _try_exchange(
        self,
        status: _Status,
        checksum: int | None,
        why_different: str,
        arrays: Sequence[np.ndarray],
        terms: Sequence[Term],
    ) -> Window | str:
        """Runs one collective; returns the received shards, or why they are unusable."""
        self._count += 1
        self.is_open = False
        index = (*self._collective.index, self._count)
        claim = None if checksum is None else (status, checksum)
        try:
            gathered = self._session.collectives.all_gather(
                dataclasses.replace(self._collective, index=index),
                [claim, list(arrays), self.batch_seconds],
                terms,
                has_data=claim is not None,
            )
        except (AggregatorUnreachableError, ServiceError, WaitTimeoutError) as error:
            return f"the exchange with the other workers has failed: {error}"
        self.members = list(gathered.values)
        self.seconds_of = {worker: seconds for worker, (*_, seconds) in gathered.values.items()}
        claims = {worker: theirs for worker, (theirs, *_) in gathered.values.items() if theirs}
        for worker, (their_status, _) in claims.items():
            if their_status == _Status.WITHDRAWS:
                return f"worker {worker} has failed or cannot divide this call; see its log"
        if len(set(claims.values())) != 1:
            return why_different if claims else Window({})
        common_status, common_checksum = claims[min(claims)]
        self.is_open = common_status == _Status.CONTINUES
        # This worker may have been too late for its own claim to be among them.
        if claim not in (None, (common_status, common_checksum)):
            return why_different
        if terms:
            return Window(dict.fromkeys(claims), common_checksum, gathered.totals)
        return Window({worker: gathered.values[worker][1] for worker in claims}, common_checksum)
