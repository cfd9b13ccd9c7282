"""Reads and writes the variables whose increments a round carries; see `runtime/totals.py`.

A variable keeps its `Total` as the attribute `total`, so all traces of a step share it. An
assignment by the script removes that attribute, because all workers then have the same value.
"""

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import tensorflow as tf

from tf_syncdist.step.runtime.totals import Column, Layout, Total
from tf_syncdist.tf_internals import number_variables, variable_adapter, variables
from tf_syncdist.transport.collectives.reductions import Combination

_OVER_DEVICES: dict[Combination, Callable] = {
    Combination.SUM: np.sum,
    Combination.MEAN: np.mean,
    Combination.LARGEST: np.max,
    Combination.SMALLEST: np.min,
}


class CarriedVariables:
    """Implements `Carried`.

    Args:
        of: The variables.
        columns: Describes each of them.
        log_keys: The step's logs that come from no metric.
        all_reduce: See `Carried`.
        num_workers: The size of the job.
    """

    def __init__(
        self,
        of: Sequence[tf.Variable],
        columns: Sequence[Column],
        log_keys: Sequence[str],
        all_reduce: int | None,
        num_workers: int,
    ) -> None:
        is_narrow = all(variable.dtype.is_floating and variable.dtype.size <= 4 for variable in of)
        self.variables, self.all_reduce = of, all_reduce
        self.layout = Layout(columns, log_keys, "float32" if is_narrow else "float64", num_workers)
        copies = [variable_adapter.components(variable) for variable in of]
        self._read = variable_adapter.CopyReader([copy for each in copies for copy in each])
        self._devices = len(copies[0]) if copies else 1
        for variable, column in zip(of, columns, strict=True):
            variable.column, variable.is_carried = column, True

    def totals(self) -> list[Total]:
        return [variable.total or _new_total(variable) for variable in self.variables]

    def known_totals(self) -> list[Total | None]:
        return [variable.total for variable in self.variables]

    def read(self) -> list[np.ndarray]:
        values, count = [np.asarray(value.numpy()) for value in self._read()], self._devices
        if count == 1:
            return values
        return [
            over_devices(variable, variable.column, values[count * n : count * (n + 1)])
            for n, variable in enumerate(self.variables)
        ]

    def write(self, values: Sequence[np.ndarray]) -> None:
        for variable, value in zip(self.variables, values, strict=True):
            first, *others = variable_adapter.components(variable)
            first.assign(value)
            for copy in others:
                copy.assign(np.zeros_like(value) if _sums_devices(variable) else value)


def among(used: Iterable[tf.Variable], is_undivided: bool) -> list[tf.Variable]:
    """Selects the metrics, and the weights to which each worker adds for its own examples."""

    def is_summed(variable: tf.Variable) -> bool:
        is_sum = variable.aggregation is tf.VariableAggregation.SUM and variables.is_kept(variable)
        return is_sum and not (is_undivided or number_variables.is_replicated(variable))

    numbers = (v for v in used if v.dtype.is_floating or v.dtype.is_integer)
    return [v for v in numbers if variable_adapter.is_sync_on_read(v) or is_summed(v)]


def over_devices(variable: tf.Variable, column: Column, copies: Sequence[np.ndarray]) -> np.ndarray:
    """Returns this worker's own value of a variable, given that of each device."""
    reduce = _OVER_DEVICES.get(column.combination)
    if reduce is None or column.is_shared or not variable_adapter.is_sync_on_read(variable):
        return np.asarray(copies[0])
    return np.asarray(reduce(copies, axis=0), copies[0].dtype)


def estimate(variable: tf.Variable) -> np.ndarray | None:
    """Returns a carried variable's total, with this worker's increments that it still lacks."""
    if variable.total is None or variable.column is None:
        return None if variable.total is None else variable.total.value
    own = over_devices(variable, variable.column, variables.read_copies(variable))
    return variable.total.including(own, variable.column.combination)


def apply_total(weight: tf.Variable) -> None:
    """Gives a summed weight its value over all workers, because the script is about to use it."""
    if (value := estimate(weight)) is not None:
        variables.assign([weight], [value])
        weight.total.own = weight.total.value


def _sums_devices(variable: tf.Variable) -> bool:
    column = variable.column
    is_sum = column.combination is Combination.SUM and not column.is_shared
    return is_sum and variable_adapter.is_sync_on_read(variable)


def _new_total(variable: tf.Variable) -> Total:
    value = over_devices(variable, variable.column, variables.read_copies(variable))
    if _sums_devices(variable):
        # What a worker has added since the last reset, as in an evaluation, is an increment too.
        value = np.broadcast_to(variable.start, value.shape).astype(value.dtype)
    variable.total = Total(value, value)
    return variable.total
