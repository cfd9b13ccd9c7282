"""Assigns the batches of one pass to the workers, one window of consecutive batches at a time.

Every worker reads every batch, and keeps the other workers' batches until their results arrive. It
can therefore check that all workers have read the same values, and replace a lost worker, without
a second pass over an input that may be a generator or shuffled.
"""

import collections
import statistics
import time
from collections.abc import Callable
from typing import Any

from tf_syncdist.hashing import stable_hash
from tf_syncdist.strategies.inference import checksums
from tf_syncdist.worker.evaluation.shard_exchange import ShardExchange, ShardResults
from tf_syncdist.worker.turns import TurnPolicy

# A window ends when it has this much input, or this many batches for each worker.
_WINDOW_BYTES = 128 * 2**20
_WINDOW_BATCHES = 128
# The first window is short, because it measures the workers' speeds.
_FIRST_WINDOW_BATCHES = 4

_OTHER_INPUT = (
    "the workers read different batches. Pass the same data and batch size on every worker, "
    "without shuffling or random augmentation"
)


class Windows:
    """Computes this worker's batches, and collects the others.

    Args:
        exchange: The communication with the other workers.
        compute: Runs the model on some batches, and adds the results to the current shard.
        results: Accumulates the shards.
        policy: Assigns the batches of each window.

    Attributes:
        owners: For each batch of the current window, the index of its shard.
    """

    def __init__(
        self,
        exchange: ShardExchange,
        compute: Callable[[list[Any]], None],
        results: ShardResults,
        policy: TurnPolicy,
    ) -> None:
        self._exchange, self._compute, self._results = exchange, compute, results
        self._policy = policy
        self._start_window(_FIRST_WINDOW_BATCHES)

    def _start_window(self, batches_per_worker: int = _WINDOW_BATCHES) -> None:
        members = self._members = self._exchange.members
        self._max_batches = batches_per_worker * len(members)
        seconds = [self._exchange.seconds_of.get(member, 0.0) for member in members]
        self._turns = self._policy.turns(members, seconds, self._max_batches)
        self.owners: list[int] = []
        self._seconds: list[float] = []
        self._kept: dict[int, list[Any]] = collections.defaultdict(list)
        self._checksums: list[int] = []
        self._bytes = 0

    def add(self, batches: list[Any]) -> None:
        """Computes the next batches if they are assigned to this worker; else buffers them."""
        owner = self._turns[len(self.owners) % len(self._turns)]
        self.owners.append(self._members.index(owner))
        checksum, size = checksums.checksum(batches) if self._exchange.is_open else (0, 0)
        self._checksums.append(checksum)
        self._bytes += size
        if owner == self._exchange.worker:
            started = time.monotonic()
            self._compute(batches)
            self._seconds.append(time.monotonic() - started)
        else:
            self._kept[owner].append(batches)
        count = len(self.owners)
        is_full = count >= self._max_batches or self._bytes >= _WINDOW_BYTES
        if is_full and count % len(self._members) == 0:
            self.end_window(is_last=False)

    def end_window(self, is_last: bool) -> None:
        """Exchanges the results of recent batches, and computes those that peers did not send."""
        if len(self._seconds) > 1:
            # The first batch may include tracing.
            self._exchange.batch_seconds = statistics.median_low(self._seconds)
        checksum = stable_hash([self._members, self._turns, self._checksums])
        window = self._exchange.share(self._results, checksum, _OTHER_INPUT, is_last)
        window.complete(self._members, self._results, self._compute_shard)
        self._start_window()

    def _compute_shard(self, worker: int) -> None:
        for batches in self._kept[worker]:
            self._compute(batches)
