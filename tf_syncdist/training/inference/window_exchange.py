"""Exchanges the workers' results after each window of batches, through the service's gathers.

Which gather comes next depends only on the results of earlier gathers. A worker that has missed one
therefore follows the same sequence as the others, and gets batches again once it has caught up.
"""

import enum
from collections.abc import Callable, Hashable

import numpy as np

from tf_syncdist.errors import AggregatorUnreachableError, ServiceError, WaitTimeoutError
from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Gathered, Session

# A gather sums float64 values, which represent 32-bit words exactly. This makes messages of 8 MiB.
_CHUNK_WORDS = 2**20
_WORD_BYTES = 4

_OTHER_MODEL = (
    "the workers' models differ in their weights, layers, losses or metrics. Build the same model "
    "on every worker; after a custom training loop, call `strategy.synchronize()`"
)
_OTHER_INPUT = (
    "the workers read different batches. Pass the same data and batch size on every worker, "
    "without shuffling or random augmentation"
)


class _Status(enum.IntEnum):
    CONTINUES = 1
    ENDS = 2
    WITHDRAWS = 3


class WindowExchange:
    """The communication of one call of `evaluate` or `predict`.

    Args:
        session: This worker's session.
        step: The number of training steps so far. Workers that have begun more are not awaited.
        number: Counts the calls since that step.
        explain: Logs why this worker computes all remaining batches.

    Attributes:
        worker: The index of this worker.
        members: The workers among which the next window is divided.
        is_open: Whether the other workers expect another exchange.
    """

    def __init__(
        self, session: Session, step: int, number: int, explain: Callable[[str], None]
    ) -> None:
        self._session, self._step, self._number = session, step, number
        self._explain = explain
        self._window = 0
        self.worker = session.config.worker
        self.members = [self.worker]
        self.is_open = True

    def exchange(self, checksum: int, own: bytes = b"", is_last: bool = False) -> dict[int, bytes]:
        """All-gathers inference results by worker; returns `{}` if the workers' checksums differ.

        Args:
            checksum: Of the model in the first exchange, and of the window's batches afterwards.
            own: This worker's results.
            is_last: Whether the input has ended.
        """
        status = _Status.ENDS if is_last else _Status.CONTINUES
        # A float64 represents 53 bits exactly.
        results, why_not = self._try_exchange(status, checksum % 2**53, own)
        if why_not:
            self.withdraw(why_not)
            return {}
        return results

    def withdraw(self, why: str = "") -> None:
        """Makes all workers finish inference locally, without sharding; logs `why` if given."""
        if why:
            self._explain(why)
        while self.is_open:
            self._try_exchange(_Status.WITHDRAWS, 0, b"")
        self.members = [self.worker]

    def _try_exchange(
        self, status: _Status, checksum: int, own: bytes
    ) -> tuple[dict[int, bytes], str]:
        """Exchanges inference results once; returns them, and why they are unusable or ""."""
        self._window += 1
        self.is_open = False
        table = np.zeros((self._session.config.num_workers, 3))
        table[self.worker] = status, checksum, len(own)
        differs = _OTHER_MODEL if self._window == 1 else _OTHER_INPUT
        try:
            found = self._sum("status", table.ravel())
            self.members = sorted(found.contributors)
            rows = found.values.reshape(table.shape)[self.members].astype(np.int64)
            statuses, checksums, sizes = rows.T.tolist()
            if _Status.WITHDRAWS in statuses:
                worker = self.members[statuses.index(_Status.WITHDRAWS)]
                return {}, f"worker {worker} has failed or cannot divide this call; see its log"
            claims = set(zip(statuses, checksums, strict=True))
            if len(claims) > 1:
                return {}, differs
            agrees = claims == {(status, checksum)}
            results = self._all_gather(dict(zip(self.members, sizes, strict=True)), own, agrees)
        except (AggregatorUnreachableError, ServiceError, WaitTimeoutError) as error:
            return {}, f"the exchange with the other workers has failed: {error}"
        self.is_open = statuses[0] == _Status.CONTINUES
        return results, "" if agrees else differs

    def _all_gather(self, sizes: dict[int, int], own: bytes, is_valid: bool) -> dict[int, bytes]:
        """All-gathers `own` in chunks; returns the bytes by worker, omitting incomplete ones.

        Each worker fills its own range of one buffer, and sends zeros for the rest.
        """
        ranges, end = {}, 0
        for worker, size in sizes.items():
            ranges[worker] = slice(end, end + size)
            end += size + -size % _WORD_BYTES
        buffer = np.zeros(end, np.uint8)
        # After a restart, the range may be for results that only the previous incarnation had.
        has_own = is_valid and sizes.get(self.worker) == len(own)
        if has_own:
            buffer[ranges[self.worker]] = np.frombuffer(own, np.uint8)
        leaves_gap = self.worker in sizes and not has_own
        words, complete = buffer.view("<u4"), set(sizes)
        for start in range(0, words.size, _CHUNK_WORDS):
            chunk = words[start : start + _CHUNK_WORDS]
            found = self._sum(start, chunk, leaves_gap)
            chunk[:] = found.values
            complete &= set() if found.stop else set(found.contributors)
        return {worker: buffer[ranges[worker]].tobytes() for worker in complete}

    def _sum(self, part: Hashable, values: np.ndarray, stop: bool = False) -> Gathered:
        serial = layout_of(["inference", self._step, self._number, self._window, part])
        step = min(self._step, self._session.exchanges.finished)
        # With `empty`, the service waits for all live workers, whatever the straggler policy is.
        return self._session.gather(pb.VALIDATION, serial, step, values, empty=True, stop=stop)
