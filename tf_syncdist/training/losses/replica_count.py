"""How many replicas there are, in numbers that a program may have computed from it long before."""

import contextlib
from collections.abc import Callable
from typing import Any

from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.replacing import replaced_here


class _Counted:
    """A number that follows from how many replicas there are."""

    __slots__ = ()
    # What Keras' operations take the number for; they do not know subclasses.
    dtype: type

    def at(self, replicas: int, count: int) -> Any:
        """Returns what the number would be with so many replicas in place of `count`."""
        raise NotImplementedError


class ReplicaCount(_Counted, int):
    """How many replicas there are."""

    __slots__ = ()
    dtype = int

    def at(self, replicas: int, count: int) -> int:
        return int(self) * replicas // count

    def __mul__(self, other: Any) -> Any:
        product = int.__mul__(self, other)
        return _BatchSize(product) if isinstance(product, int) else product

    __rmul__ = __mul__

    def __rtruediv__(self, other: Any) -> Any:
        share = int.__rtruediv__(self, other)
        return _Share(share) if isinstance(share, float) else share


class _BatchSize(ReplicaCount):
    """The size of a batch for all replicas."""

    __slots__ = ()


class _Share(_Counted, float):
    """The part of something that one replica has."""

    __slots__ = ()
    dtype = float

    def at(self, replicas: int, count: int) -> float:
        return float(self) * count / replicas


def counting(
    replicas: Callable[[], int], count: int, on_batch_size: Callable[[], None] | None = None
) -> contextlib.AbstractContextManager:
    """Has tensors made as if there were so many replicas in place of `count`.

    Multiples of that number stay as they are, unless somebody is told of them.
    """

    def convert(original: Callable, value: Any, *args: Any, **how: Any) -> Any:
        if isinstance(value, _BatchSize):
            if on_batch_size is None:
                return original(value, *args, **how)
            on_batch_size()
        if isinstance(value, _Counted):
            value = value.at(replicas(), count)
        return original(value, *args, **how)

    return replaced_here(adapter.CONVERSIONS, "convert", convert)
