"""The values of metrics and summed weights over all workers, and the array that updates them. Pure.

A worker's variable holds only what that worker has added. A round sums the workers' increments,
and every worker adds those sums to its `Total` of the variable. So all have the same totals, and
the loss of a worker takes nothing away.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.transport.collectives.reductions import Combination, increase

_EXTREMES = {Combination.LARGEST: np.maximum, Combination.SMALLEST: np.minimum}
# The array begins with the number of contributors and the sum of their shares.
_COUNT, _SHARE, _HEAD = 0, 1, 2


@dataclasses.dataclass(eq=False, slots=True)
class Total:
    """One variable's value over all workers. Its arrays are replaced, and never changed in place.

    Attributes:
        value: That value.
        own: What this worker's variable held when `value` last included all of it.
    """

    value: np.ndarray
    own: np.ndarray

    def including(self, own: np.ndarray, combination: Combination) -> np.ndarray:
        """Returns the value with what no round has carried yet, given the variable's own value."""
        if np.array_equal(own, self.own, equal_nan=True):
            return self.value
        if combination in (Combination.SUM, Combination.INCREASES):
            return np.asarray(self.value + increase(own, self.own))
        return _EXTREMES[combination](self.value, own) if combination in _EXTREMES else own


class Column(NamedTuple):
    """Describes one variable.

    Attributes:
        name: Identifies it in a state transfer, together with its position.
        shape: Its shape.
        combination: How the workers' values make up the total.
        is_shared: Whether each worker adds the increment of the whole batch, which counts once.
    """

    name: str
    shape: tuple[int, ...]
    combination: Combination
    is_shared: bool = False

    @property
    def needs_rows(self) -> bool:
        """Whether no sum gives the total, so that each worker fills a row of its own."""
        return self.combination not in (Combination.SUM, Combination.MEAN)


class Layout:
    """Arranges one worker's increments in an array, and derives the totals from the sum of those.

    Args:
        columns: The variables.
        log_keys: The logs that are means over the batch, and come from no metric.
        dtype: That of the array.
        num_workers: The size of the job.
    """

    def __init__(
        self, columns: Sequence[Column], log_keys: Sequence[str], dtype: str, num_workers: int
    ) -> None:
        self.columns, self.log_keys, self._num_workers = columns, log_keys, num_workers
        end = _HEAD + num_workers * any(column.needs_rows for column in columns)
        self._presence, self._places = slice(_HEAD, end), []
        for column in columns:
            size = math.prod(column.shape) * (num_workers if column.needs_rows else 1)
            self._places.append(slice(end, end := end + size))
        self._logs = slice(end, end + len(log_keys))
        self.spec = TensorSpec(dtype, (self._logs.stop,))

    def pack(
        self,
        totals: Sequence[Total],
        own: Sequence[np.ndarray],
        worker: int,
        share: float,
        logs: np.ndarray | float,
    ) -> np.ndarray:
        """Returns a worker's contribution.

        Args:
            totals: The records of the variables.
            own: Their values on this worker.
            worker: Its index.
            share: The fraction of the batch that it has computed.
            logs: Its logs, multiplied by that fraction.
        """
        packed = np.zeros(self.spec.shape, self.spec.dtype)
        packed[_COUNT], packed[_SHARE], packed[self._logs] = share > 0, share, logs
        packed[self._presence][worker : worker + 1] = share > 0
        for column, place, total, value in zip(
            self.columns, self._places, totals, own, strict=True
        ):
            if column.combination is Combination.SUM:
                # Without examples in this step, a worker may still have those of earlier ones.
                if share or not column.is_shared:
                    packed[place] = increase(value, total.own).ravel()
            elif share and column.needs_rows:
                packed[place].reshape(self._num_workers, -1)[worker] = value.ravel()
            elif share:
                packed[place] = value.ravel() * share
        return packed

    def unpack(self, totals: Sequence[Total], sums: np.ndarray) -> list[np.ndarray]:
        """Returns the next value of each total, given the sum of the workers' contributions."""
        values = []
        for column, place, total in zip(self.columns, self._places, totals, strict=True):
            old, part = total.value, sums[place]
            if column.combination is Combination.SUM:
                part = part / max(sums[_COUNT], 1) if column.is_shared else part
                new = old + part.reshape(column.shape)
            elif not sums[_COUNT]:
                new = old
            elif column.combination is Combination.MEAN:
                new = part.reshape(column.shape) / sums[_SHARE]
            else:
                rows = part.reshape(-1, *column.shape)[sums[self._presence] > 0]
                extreme = _EXTREMES.get(column.combination)
                new = rows[0] if extreme is None else extreme(old, extreme.reduce(rows))
            values.append(np.array(new, old.dtype))
        return values

    def logs_of(self, sums: np.ndarray) -> dict[str, float]:
        """Returns the means of the logs; none if no worker has had examples."""
        if not sums[_SHARE]:
            return {}
        return dict(zip(self.log_keys, (sums[self._logs] / sums[_SHARE]).tolist(), strict=True))
