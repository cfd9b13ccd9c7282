"""Marks the numbers that a program computes from `num_replicas_in_sync` before a step.

The analysis traces a step with two replica counts. These classes let a number that was computed
earlier follow that count when it is converted to a tensor.
"""

import contextlib
from collections.abc import Callable
from typing import Any

from tf_syncdist.tf_internals import graph_adapter
from tf_syncdist.tf_internals.replacing import replaced_here


class ReplicaCount(int):
    """The number of replicas."""

    __slots__ = ()
    # Keras' operations do not recognize subclasses of Python's numbers.
    dtype = int

    def __mul__(self, other: Any) -> Any:
        product = int.__mul__(self, other)
        return _GlobalBatchSize(product) if isinstance(product, int) else product

    __rmul__ = __mul__

    def __rtruediv__(self, other: Any) -> Any:
        quotient = int.__rtruediv__(self, other)
        return _PerReplica(quotient) if isinstance(quotient, float) else quotient


class _GlobalBatchSize(ReplicaCount):
    """A multiple of the number of replicas. It is a constant of the program."""

    __slots__ = ()


class _PerReplica(float):
    """A number that has been divided by the number of replicas."""

    __slots__ = ()
    dtype = float


def counting(replicas: Callable[[], int], original_count: int) -> contextlib.AbstractContextManager:
    """Returns a context in which numbers derived from `num_replicas_in_sync` use `replicas()`.

    They are rescaled from `original_count` when they are converted to tensors.
    """

    def convert(original: Callable, value: Any, *args: Any, **kwargs: Any) -> Any:
        if type(value) is ReplicaCount:
            value = int(value) * int(replicas()) // int(original_count)
        elif type(value) is _PerReplica:
            value = float(value) * int(original_count) / int(replicas())
        return original(value, *args, **kwargs)

    return replaced_here(graph_adapter.CONVERSIONS, "convert", convert)
