"""Saves and restores the variables that a step writes, so that an attempt at it can be undone.

An attempt ends in an all-reduce, when TensorFlow has executed any of the writes that do not depend
on it. Most of those are small: metrics, counters and the state of layers. Reading a variable copies
nothing, because TensorFlow copies it when it is written while that value is held.
"""

import dataclasses
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import optimizer_adapter, variable_adapter, variables


class Snapshot:
    """The values of each device's copies of some variables, in the order of `of`."""

    def __init__(self, of: Sequence[tf.Variable], values: Sequence[tf.Tensor]) -> None:
        self._of, self._values = of, values

    def restore(self) -> None:
        self._restore(lambda variable: True)

    def restore_metrics(self) -> None:
        self._restore(variable_adapter.is_sync_on_read)

    def restore_all_but_sums(self) -> None:
        self._restore(lambda variable: not _adds_up_over_passes(variable))

    def first_copies(self) -> dict[int, np.ndarray]:
        """Returns one value for each variable, by its `id`."""
        return {id(v): values[0].numpy() for v, values in self._by_variable()}

    def _by_variable(self) -> Iterable[tuple[tf.Variable, list[tf.Tensor]]]:
        values = iter(self._values)
        return [(v, [next(values) for _ in variable_adapter.components(v)]) for v in self._of]

    def _restore(self, is_chosen: Callable[[tf.Variable], bool]) -> None:
        for variable, values in self._by_variable():
            pairs = zip(variable_adapter.components(variable), values, strict=True)
            for copy, value in pairs if is_chosen(variable) else ():
                _assign(copy, value)


@dataclasses.dataclass(frozen=True)
class Accumulation:
    """An optimizer that accumulates the gradients of `period` steps."""

    counter: tf.Variable
    accumulators: Sequence[tf.Variable]
    period: int

    def position(self) -> int:
        return self._count() % self.period

    def move_to(self, position: int) -> None:
        count = self._count() - self.position() + position
        for copy in variable_adapter.components(self.counter):
            _assign(copy, tf.constant(count, copy.dtype))

    def clear(self) -> None:
        for copy in _copies(self.accumulators):
            _assign(copy, tf.zeros(copy.shape, copy.dtype))

    def _count(self) -> int:
        return int(_read([self.counter])[0])


class VariablesToUndo:
    """The variables that one step writes.

    Args:
        written: Those variables.
        optimizers: The step's optimizers.
        written_last: The `id`s of those that it writes only after its last all-reduce.
    """

    def __init__(
        self,
        written: Sequence[tf.Variable] = (),
        optimizers: Iterable[Any] = (),
        written_last: Collection[int] = (),
    ) -> None:
        self.accumulations = _accumulations(optimizers)
        self.recurrent_states = [v for v in written if variables.is_recurrent_state(v)]
        self._written = written
        # A repetition computes the accumulated gradients again.
        self._early = [
            v for v in written if id(v) not in written_last and not variables.is_accumulator(v)
        ]
        self._read_early = variable_adapter.CopyReader(_copies(self._early))

    def is_reset(self, state: tf.Variable) -> bool:
        return not any(copy.numpy().any() for copy in _read([state]))

    def snapshot(self) -> Snapshot:
        return Snapshot(self._early, self._read_early())

    def snapshot_of_all(self) -> Snapshot:
        values = _read(self._written)
        with tf.device("/CPU:0"):
            return Snapshot(self._written, list(map(tf.identity, values)))


def _accumulations(optimizers: Iterable[Any]) -> list[Accumulation]:
    inner = {id(o): o for o in (getattr(each, "inner_optimizer", each) for each in optimizers)}
    return [
        Accumulation(
            optimizer_adapter.step_counter_of(optimizer).value,
            [v.value for v in optimizer.variables if variables.is_accumulator(v.value)],
            optimizer.gradient_accumulation_steps,
        )
        for optimizer in inner.values()
        if getattr(optimizer, "gradient_accumulation_steps", None)
    ]


def _adds_up_over_passes(variable: tf.Variable) -> bool:
    """Random generators count too, so that each pass draws other numbers."""
    is_sum = variable.aggregation is tf.VariableAggregation.SUM
    is_own = variables.is_accumulator(variable) or variables.is_own_random_state(variable)
    return is_sum or is_own or variable_adapter.is_sync_on_read(variable)


def _copies(of: Iterable[tf.Variable]) -> list[tf.Variable]:
    return [copy for variable in of for copy in variable_adapter.components(variable)]


def _read(of: Iterable[tf.Variable]) -> list[tf.Tensor]:
    return variable_adapter.CopyReader(_copies(of))()


def _assign(copy: tf.Variable, value: tf.Tensor) -> None:
    # `assign` would count as an assignment by the script.
    tf.raw_ops.AssignVariableOp(resource=copy.handle, value=value)
