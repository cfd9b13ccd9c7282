"""Adds up the values that the passes of one step have computed; see `passes.py`."""

from collections.abc import Mapping

import numpy as np

from tf_syncdist.propagation import rows
from tf_syncdist.propagation.rows import Rows
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec

Values = dict[int, np.ndarray | Rows]


class PassSums:
    """The sums of the earlier passes, for each all-reduce. It is false while there are none."""

    def __init__(self) -> None:
        self._values: dict[tuple[TensorSpec, ...], Values] = {}
        self._weights: dict[tuple[TensorSpec, ...], float] = {}

    def __bool__(self) -> bool:
        return bool(self._values)

    def clear(self) -> None:
        self._values, self._weights = {}, {}

    def begin_with(self, plan: ExchangePlan, values: Values, weight: float | None) -> None:
        """Counts the values that an earlier attempt has sent as the first pass."""
        key = tuple(plan.specs)
        self._values, self._weights = {key: dict(values)}, {key: weight or 0.0}

    def add(
        self,
        plan: ExchangePlan,
        values: Mapping[int, np.ndarray | Rows],
        weight: float | None,
        keeps: bool,
    ) -> tuple[Values, float | None]:
        """Returns some tensors plus their earlier sums, and the same for `Contribution.weight`."""
        key = tuple(plan.specs)
        earlier, before = self._values.setdefault(key, {}), self._weights.get(key, 0.0)
        totals = {t: _added(earlier.get(t), value, before, weight) for t, value in values.items()}
        if keeps:
            earlier.update(totals)
        return totals, None if weight is None else before + weight

    def add_weight(self, plan: ExchangePlan, weight: float | None) -> None:
        """Counts the weight of a pass, after all of its tensors."""
        key = tuple(plan.specs)
        self._weights[key] = self._weights.get(key, 0.0) + (weight or 0.0)


def _added(
    earlier: np.ndarray | Rows | None, value: np.ndarray | Rows, before: float, weight: float | None
) -> np.ndarray | Rows:
    """Returns new arrays, because TensorFlow may reuse the memory of `value`."""
    dtype = value.values.dtype if isinstance(value, Rows) else value.dtype
    first = second = 1.0
    if dtype == np.float16 and weight is not None and before + weight:
        # These values are means, which the aggregator multiplies by their weight.
        first, second = before / (before + weight), weight / (before + weight)
    if isinstance(value, Rows):
        parts = [Rows(value.indices, _scaled(value.values, second))]
        if isinstance(earlier, Rows):
            parts.append(Rows(earlier.indices, _scaled(earlier.values, first)))
        return rows.concatenate(parts)
    if not isinstance(earlier, np.ndarray):
        return np.array(value)
    # The optimizer sees an overflow in the sum.
    with np.errstate(over="ignore", invalid="ignore"):
        return np.asarray(_scaled(earlier, first) + _scaled(value, second))


def _scaled(values: np.ndarray, factor: float) -> np.ndarray:
    return values if factor == 1 else values * factor
