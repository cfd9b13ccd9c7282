"""Expresses every reduction by the three that an aggregator knows: sum, maximum and copy."""

import enum
from collections.abc import Sequence
from typing import Any

import numpy as np


class Combination(enum.Enum):
    """The reduction that turns the workers' values into one value."""

    SUM = "the sum over workers"
    MEAN = "the step-weighted mean over workers"
    LARGEST = "the maximum over workers"
    SMALLEST = "the minimum over workers"
    # An exact copy of any tree of values, from the lowest worker with a nonzero weight.
    ONE = "worker 0's value"
    # A worker passes its initial and current values, and gets the former plus all increments.
    INCREASES = "the sum of the workers' increments"


# A reduction and one worker's value.
Term = tuple[Combination, Any]


def increase(new: np.ndarray, old: np.ndarray) -> np.ndarray:
    """Returns the difference. An infinite value that has not changed adds nothing, not NaN."""
    return np.subtract(new, old, out=np.zeros_like(new), where=new != old)


class PackedTerms:
    """One worker's terms, sorted by what the aggregator does with them.

    Attributes:
        sums: float64 arrays to sum. The first is the worker's weight.
        maxima: float64 arrays to reduce by maximum.
        copies: The values that all workers get if this worker is the source.
    """

    def __init__(self, terms: Sequence[Term], weight: float) -> None:
        self._combinations = [combination for combination, _ in terms]
        self.sums = [np.asarray(weight, np.float64)]
        self.maxima: list[np.ndarray] = []
        self.copies: list[Any] = []
        for combination, value in terms:
            if combination is Combination.ONE:
                self.copies.append(value)
            else:
                self._add_numbers(combination, np.asarray(value, np.float64), weight)

    def _add_numbers(self, combination: Combination, value: np.ndarray, weight: float) -> None:
        if combination is Combination.SUM:
            self.sums.append(value)
        elif combination is Combination.MEAN:
            # A worker without weight contributes zeros, because 0 times infinity would be NaN.
            self.sums.append(value * weight if weight else np.zeros(value.shape))
        elif combination is Combination.INCREASES:
            initial, current = value
            self.copies.append(initial)
            self.sums.append(increase(current, initial))
        else:
            self.maxima.append(value if combination is Combination.LARGEST else -value)

    def buffers(self) -> list[memoryview]:
        return [np.ravel(array).view(np.uint8).data for array in (*self.sums, *self.maxima)]

    def unpack(self, numbers: np.ndarray, copies: Sequence[Any]) -> tuple[list[Any], float]:
        """Returns the result of each term, and the total weight.

        Args:
            numbers: The reduced `buffers` of all workers.
            copies: The source's `copies`.
        """
        arrays, start = [], 0
        for own in (*self.sums, *self.maxima):
            arrays.append(numbers[start : start + own.size].reshape(own.shape))
            start += own.size
        sums, maxima = iter(arrays), iter(arrays[len(self.sums) :])
        copied = iter(copies)
        weight = float(next(sums))
        results = {
            Combination.SUM: lambda: next(sums),
            Combination.MEAN: lambda: next(sums) / (weight or 1),
            Combination.LARGEST: lambda: next(maxima),
            Combination.SMALLEST: lambda: -next(maxima),
            Combination.ONE: lambda: next(copied),
            Combination.INCREASES: lambda: next(copied) + next(sums),
        }
        return [results[combination]() for combination in self._combinations], weight
