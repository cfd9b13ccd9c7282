"""Saves and restores the variables that a step writes, so that an attempt at it can be undone.

An attempt ends in an all-reduce, when TensorFlow has executed any of the writes that do not depend
on it. Most of those are small: metrics, counters and the state of layers. Reading a variable copies
nothing, because TensorFlow copies it when it is written while that value is held.

The script may run before a step is repeated, so a snapshot also covers what the script assigns.
"""

import contextlib
import dataclasses
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import (
    number_variables,
    optimizer_adapter,
    variable_adapter,
    variables,
)


class Snapshot:
    """The values of each device's copies of some variables, in the order of `of`."""

    def __init__(self, of: Sequence[tf.Variable], values: Sequence[tf.Tensor]) -> None:
        self._of, self._values = of, values
        # The earlier values of the variables that the script has, or may have, assigned since.
        self._assigned: dict[int, Snapshot] = {}
        self._unobserved: Snapshot | None = None

    @classmethod
    def of_now(cls, of: Sequence[tf.Variable]) -> Snapshot:
        return cls(of, _read(of))

    def again(self) -> Snapshot:
        """Returns the current values of the same variables."""
        return Snapshot.of_now(self._of)

    def watch(self, unobserved: Sequence[tf.Variable]) -> None:
        """Saves variables whose assignments no hook reveals."""
        self._unobserved = Snapshot.of_now(unobserved) if unobserved else None

    def before_assignment(self, variable: tf.Variable) -> None:
        if id(variable) not in self._assigned:
            self._assigned[id(variable)] = Snapshot.of_now([variable])

    def was_assigned(self, accumulation: Accumulation) -> bool:
        return id(accumulation.counter) in self._assigned

    @contextlib.contextmanager
    def as_first_read(self, is_replaced: Callable[[], bool]) -> Iterator[None]:
        unobserved = [] if self._unobserved is None else [self._unobserved]
        with assigning([*self._assigned.values(), *unobserved], is_replaced):
            yield

    def restore(self) -> None:
        self._restore(lambda variable: True)

    def restore_all_but_sums(self, keeps_statistics: bool = False) -> None:
        def is_kept(variable: tf.Variable) -> bool:
            is_statistic = keeps_statistics and variables.is_batch_statistic(variable)
            return is_statistic or _adds_up_over_passes(variable)

        self._restore(lambda variable: not is_kept(variable))

    def restore_outside_scope(self) -> None:
        self._restore(lambda variable: not isinstance(variable, number_variables.MirroredNumber))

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


@contextlib.contextmanager
def assigning(earlier: Sequence[Snapshot], is_replaced: Callable[[], bool]) -> Iterator[None]:
    """Returns a context in which variables have earlier values.

    They get their current ones back, except those that a peer's state has replaced meanwhile.
    """
    current = [snapshot.again() for snapshot in earlier]
    for snapshot in earlier:
        snapshot.restore()
    try:
        yield
    finally:
        for snapshot in current:
            (snapshot.restore_outside_scope if is_replaced() else snapshot.restore)()


class Assignments:
    """Passes the script's assignments to the snapshots of the steps that may yet be repeated."""

    def __init__(self) -> None:
        # With each snapshot, the `id`s of the variables that its step uses.
        self._snapshots = weakref.WeakKeyDictionary[Snapshot, Collection[int]]()

    def add(self, snapshot: Snapshot, used: Collection[int]) -> None:
        self._snapshots[snapshot] = used

    def record(self, variable: tf.Variable) -> None:
        """Call it before the script assigns a variable."""
        for snapshot, used in list(self._snapshots.items()):
            if id(variable) in used:
                snapshot.before_assignment(variable)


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
        self._assignments: Assignments | None = None

    def follow(
        self, assignments: Assignments, used: Sequence[tf.Variable], outside: Sequence[tf.Variable]
    ) -> None:
        """Lets snapshots undo the script's assignments, to the scope's variables and `outside`."""
        written = set(map(id, self._written))
        self._assignments, self._used = assignments, set(map(id, used))
        self._outside = [v for v in outside if id(v) not in written]
        self._read_only = [v for v in used if id(v) not in written]

    def is_reset(self, state: tf.Variable) -> bool:
        return not any(copy.numpy().any() for copy in _read([state]))

    def snapshot(self) -> Snapshot:
        snapshot = Snapshot(self._early, self._read_early())
        if self._assignments is not None:
            self._assignments.add(snapshot, self._used)
            by_graphs = [v for v in self._read_only if getattr(v, "is_assigned_by_graph", False)]
            snapshot.watch([*self._outside, *by_graphs])
        return snapshot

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
    is_sum &= not number_variables.is_replicated(variable)
    is_own = variables.is_accumulator(variable) or variables.is_own_random_state(variable)
    return is_sum or is_own or variable_adapter.is_sync_on_read(variable)


def _copies(of: Iterable[tf.Variable]) -> list[tf.Variable]:
    return [copy for variable in of for copy in variable_adapter.components(variable)]


def _read(of: Iterable[tf.Variable]) -> list[tf.Tensor]:
    return variable_adapter.CopyReader(_copies(of))()


def _assign(copy: tf.Variable, value: tf.Tensor) -> None:
    # `assign` would count as an assignment by the script.
    tf.raw_ops.AssignVariableOp(resource=copy.handle, value=value)
