"""Recognizes a training state that NaN has ruined, so that it replaces no usable checkpoint."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from tf_syncdist.tf_internals.variables import is_batch_statistic, read


class FiniteWeights:
    """Checks trainable weights for NaN and Inf, and optimizers and batch statistics for NaN.

    Anything else can occur in a healthy training, such as an infinite moment in Adam. So can
    values that a variable has from the start, such as a mask's.

    Args:
        variables: The Keras variables of a checkpoint, at the start of training.
        optimized: Those that belong to an optimizer.
    """

    def __init__(self, variables: Sequence[Any] = (), optimized: Iterable[Any] = ()) -> None:
        of_optimizers = set(map(id, optimized))
        self._checked = {
            index: variable
            for index, variable in enumerate(variables)
            if variable.value.dtype.is_floating
            if variable.trainable
            or id(variable) in of_optimizers
            or is_batch_statistic(variable.value)
        }
        self._initial = set(self._findings(None))

    def damage(self, stored: Sequence[tuple[str, np.ndarray]] | None = None) -> str:
        """Describes the first ruined variable in a checkpoint, or else in memory; or returns ""."""
        for index, kind in self._findings(stored):
            if (index, kind) not in self._initial:
                return f"{self._checked[index].path!r} contains {kind}"
        return ""

    def _findings(
        self, stored: Sequence[tuple[str, np.ndarray]] | None
    ) -> Iterator[tuple[int, str]]:
        for index, variable in self._checked.items():
            value = read([variable.value])[0] if stored is None else stored[index][1]
            if np.isfinite(value).all():
                continue
            if np.isnan(value).any():
                yield index, "NaN"
            if variable.trainable and np.isinf(value).any():
                yield index, "Inf"
