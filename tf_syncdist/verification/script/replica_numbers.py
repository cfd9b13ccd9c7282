"""The numbers of workers and replicas that a script reads in plain Keras.

Settings, such as the batch size and the learning rate, must be those of the job. But the step
computes the whole batch, so a loss that it divides among the replicas must be divided by 1.
"""

import functools
import sys
import traceback
from collections.abc import Callable
from typing import Any

from tf_syncdist.verification import internals


def install() -> None:
    """Makes the counts that a script has stored become 1 when a step converts them to tensors."""
    internals.CONVERT.replace(lambda original: functools.partial(_convert, original))


def _convert(original: Callable[..., Any], value: Any, *args: Any, **kwargs: Any) -> Any:
    if isinstance(value, _AllReplicas) and _is_in_step():
        value = 1
    elif isinstance(value, _Quotient) and _is_in_step():
        value = float(value.dividend)
    return original(value, *args, **kwargs)


def workers(in_job: int) -> int:
    return _OneReplica(in_job) if _is_in_step() else in_job


def replicas(in_job: int) -> int:
    return _OneReplica(in_job) if _is_in_step() else _AllReplicas(in_job)


def _is_in_step() -> bool:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        # The optimizer evaluates its learning rate schedule within the step.
        if frame.f_code.co_name.endswith("learning_rate"):
            return False
        if frame.f_code.co_name.endswith(("train_step", "test_step")):
            return True
    return False


class _OneReplica(int):
    """The count within a step: 1, except that an integer multiple is the global batch size."""

    # Keras' operations do not recognize subclasses of Python's numbers.
    dtype = int
    _in_job: int

    def __new__(cls, in_job: int) -> _OneReplica:
        self = super().__new__(cls, 1)
        self._in_job = in_job
        return self

    def __mul__(self, other: Any) -> Any:
        return self._in_job.__mul__(other)

    __rmul__ = __mul__


class _AllReplicas(int):
    """The count outside of a step. It becomes 1 if the script stores it for use in a step."""

    dtype = int

    def __rtruediv__(self, other: Any) -> Any:
        if not isinstance(other, int):
            return NotImplemented
        quotient = _Quotient(other / int(self))
        quotient.dividend = other
        return quotient


class _Quotient(float):
    """An integer that the script has divided by `_AllReplicas`."""

    dtype = float
    dividend: int
