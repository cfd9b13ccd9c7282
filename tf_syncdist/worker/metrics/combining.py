"""Reduces per-worker variables to one value after an epoch.

A variable's `aggregation` selects the reduction. Keras defaults to "sum" for metrics and "none" for
layers, so in those cases the reduction is inferred from how training updates the variable.
"""

from collections.abc import Callable, Iterable

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import number_variables
from tf_syncdist.tf_internals import variables as vars_lib
from tf_syncdist.tf_internals.graph_analysis.update_rules import UpdateRule
from tf_syncdist.transport.collectives.reductions import Combination

_SAID = {
    tf.VariableAggregation.MEAN: Combination.MEAN,
    tf.VariableAggregation.ONLY_FIRST_REPLICA: Combination.ONE,
}
_METRICS = {
    UpdateRule.ADDED: Combination.SUM,
    UpdateRule.LARGEST: Combination.LARGEST,
    UpdateRule.SMALLEST: Combination.SMALLEST,
    UpdateRule.AVERAGED: Combination.MEAN,
    UpdateRule.OTHER: Combination.ONE,
}


_OVER_REPLICAS: dict[Combination, Callable] = {
    Combination.SUM: np.sum,
    Combination.MEAN: np.mean,
    Combination.LARGEST: np.max,
    Combination.SMALLEST: np.min,
}


def over_replicas(combination: Combination, copies: Iterable[np.ndarray]) -> np.ndarray:
    """Reduces the per-device copies of a variable to one value for this worker."""
    return _OVER_REPLICAS[combination]([c.astype(np.float64) for c in copies], axis=0)


def prepare_metric(variable: tf.Variable, rule: UpdateRule | None) -> None:
    """Marks a metric variable as a minimum or a maximum, before a step first updates it."""
    extremes = {Combination.LARGEST: tf.reduce_max, Combination.SMALLEST: tf.reduce_min}
    if (reduce := extremes.get(of_parts(variable, rule))) is not None:
        variable.mark_as_extreme(reduce)


def of_metric(variable: tf.Variable, rule: UpdateRule | None) -> Combination:
    if getattr(variable, "covers_whole_batches", False):
        return Combination.ONE
    return of_parts(variable, rule)


def of_parts(variable: tf.Variable, rule: UpdateRule | None) -> Combination:
    """Returns how a metric variable is combined if each worker has seen different examples."""
    if variable.aggregation is tf.VariableAggregation.SUM:
        return Combination.SUM if rule is None else _METRICS[rule]
    return _SAID.get(variable.aggregation, Combination.ONE)


def of_state(variable: tf.Variable, rule: UpdateRule | None) -> Combination:
    """Returns the cross-worker reduction for non-metric state, such as layer statistics."""
    if number_variables.is_replicated(variable):
        return Combination.ONE
    if variable.aggregation is tf.VariableAggregation.SUM:
        return Combination.INCREASES
    said = _SAID.get(variable.aggregation)
    if said is not None:
        return said
    is_mean = rule is UpdateRule.AVERAGED or vars_lib.is_batch_statistic(variable)
    return Combination.MEAN if is_mean and variable.dtype.is_floating else Combination.ONE


def doubt(variable: tf.Variable, rule: UpdateRule | None) -> str:
    """Returns a warning if a metric's inferred cross-worker reduction may be wrong, else ""."""
    is_sum = variable.aggregation is tf.VariableAggregation.SUM
    is_exact = getattr(variable, "covers_whole_batches", False)
    if is_exact or not is_sum or rule not in (UpdateRule.AVERAGED, UpdateRule.OTHER):
        return ""
    name = variable.name.split(":")[0]
    return (
        f"metric variable {name!r} is not updated as a sum, so epoch logs use "
        f"{of_metric(variable, rule).value}. To choose the reduction, pass aggregation='mean' or "
        "aggregation='only_first_replica' to self.add_variable(), or accumulate a sum in "
        "update_state() and divide in result()"
    )


def check_rows_stay(variables: Iterable[tf.Variable], why_not: str) -> None:
    """Raises a `ValueError` for a stateful RNN if a worker's batch positions vary between steps.

    `why_not` says why they vary; it is empty if they do not.
    """
    found = next((v for v in variables if vars_lib.is_recurrent_state(v)), None)
    if why_not and found is not None:
        raise ValueError(
            "Recurrent layers with `stateful=True` must see the same batch positions in every "
            f"step. Received: {found.name.split(':')[0]!r}, the state of such a layer. However, "
            f"{why_not}"
        )
