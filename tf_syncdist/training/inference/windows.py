"""Assigns the batches of one pass to the workers, one window of consecutive batches at a time.

Every worker reads every batch, and keeps the other workers' batches until their results arrive. It
can therefore check that all workers have read the same values, and replace a lost worker, without
a second pass over an input that may be a generator or shuffled.
"""

import collections
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.training.inference import encoding
from tf_syncdist.training.inference.window_exchange import WindowExchange

# A window ends when it has this much input, or this many batches for each worker.
_WINDOW_BYTES = 128 * 2**20
_WINDOW_BATCHES = 128


class ShardResults(Protocol):
    """Computes shards, and accumulates their results. A shard is one worker's part of a window."""

    def compute(self, batches: list[Any]) -> None:
        """Runs the model on `batches`, and adds the results to the current data shard's."""

    def end_shard(self) -> list[np.ndarray]:
        """Returns the results of the current shard, and starts a new one."""

    def merge(self, shards: Sequence[list[np.ndarray]]) -> None:
        """Accumulates the results of all shards of a window, in the order of the workers."""


class Windows:
    """Computes this worker's batches, which are assigned round-robin, and collects the others."""

    def __init__(self, exchange: WindowExchange, results: ShardResults) -> None:
        self._exchange, self._results = exchange, results
        self._start_window()

    def _start_window(self) -> None:
        self._members = self._exchange.members
        self._kept: dict[int, list[Any]] = collections.defaultdict(list)
        self._checksums: list[int] = []
        self._bytes = 0

    def add(self, batches: list[Any]) -> None:
        """Computes the next batches if they are assigned to this worker; else buffers them."""
        owner = self._members[len(self._checksums) % len(self._members)]
        checksum, size = encoding.checksum(batches) if self._exchange.is_open else (0, 0)
        self._checksums.append(checksum)
        self._bytes += size
        if owner == self._exchange.worker:
            self._results.compute(batches)
        else:
            self._kept[owner].append(batches)
        each, uneven = divmod(len(self._checksums), len(self._members))
        if not uneven and (each >= _WINDOW_BATCHES or self._bytes >= _WINDOW_BYTES):
            self.end_window(is_last=False)

    def end_window(self, is_last: bool) -> None:
        """Exchanges the results of recent batches, and computes those that peers did not send."""
        own, received = self._results.end_shard(), {}
        if self._exchange.is_open:
            checksum = layout_of([self._members, self._checksums])
            received = self._exchange.exchange(checksum, encoding.encode(own), is_last)
        shards = []
        for member in self._members:
            if member == self._exchange.worker:
                shards.append(own)
            elif member in received:
                shards.append([*encoding.decode(received.pop(member))])
            else:
                for batches in self._kept[member]:
                    self._results.compute(batches)
                shards.append(self._results.end_shard())
        self._results.merge(shards)
        self._start_window()
