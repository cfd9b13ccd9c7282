"""Reduces per-worker variables to one value after an epoch.

A variable's `aggregation` selects the reduction. Keras defaults to "sum" for metrics and "none" for
layers, so in those cases the reduction is inferred from how training updates the variable.
"""

import enum
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.training.tf_internals import variables as vars_lib
from tf_syncdist.training.tf_internals.update_rules import UpdateRule
from tf_syncdist.transport.session.session import Gathered, Session

_WORD = 8


class Combination(enum.Enum):
    """The reduction that turns the workers' values into one value."""

    SUM = "the sum over workers"
    MEAN = "the step-weighted mean over workers"
    LARGEST = "the maximum over workers"
    SMALLEST = "the minimum over workers"
    ONE = "worker 0's value"
    # The initial value plus each worker's increment.
    INCREASES = "the sum of the workers' increments"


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


# The reductions that a gather supports; all others are built from these.
_GATHERED = (Combination.SUM, Combination.LARGEST, Combination.ONE)

# A reduction and a worker's value; for `INCREASES`, its initial and current values.
Said = tuple[Combination, np.ndarray]


def gather(
    session: Session,
    kind: int,
    serial: int,
    run: int,
    values: Sequence[Said],
    layout: Sequence = (),
    weight: float = 1.0,
    **others: Any,
) -> tuple[list[np.ndarray], float, Gathered]:
    """Reduces values across workers; returns the results, summed `weight` and service's reply.

    The values are sent as one float64 vector: first sums, then element-wise maxima, then values
    that are copied exactly from one worker. That worker has a nonzero `weight` if any has.
    """
    parts = [(Combination.SUM, np.array(weight))]
    for combination, value in values:
        if combination is Combination.MEAN:
            # A worker without steps contributes zeros, because 0 times infinity would be NaN.
            parts.append((Combination.SUM, value * weight if weight else np.zeros(value.shape)))
        elif combination is Combination.SMALLEST:
            parts.append((Combination.LARGEST, -value))
        elif combination is Combination.INCREASES:
            parts += [(Combination.ONE, value[0]), (Combination.SUM, value[1] - value[0])]
        else:
            parts.append((combination, value))
    order = sorted(range(len(parts)), key=lambda i: _GATHERED.index(parts[i][0]))
    sent = {i: _as_sent(*parts[i]) for i in order}
    sizes = {
        combination: sum(sent[i].size for i in order if parts[i][0] is combination)
        for combination in _GATHERED
    }
    found = session.gather(
        kind,
        serial,
        run,
        np.concatenate([*sent.values()]),
        layout=layout_of(layout),
        largest=sizes[Combination.LARGEST],
        copied=sizes[Combination.ONE],
        empty=not weight,
        **others,
    )
    ends = np.cumsum([part.size for part in sent.values()])
    common = dict(zip(order, np.split(found.values, ends[:-1]), strict=True))
    remaining = (_as_said(common[i], *part) for i, part in enumerate(parts))
    weights = float(next(remaining))
    combined = []
    for combination, _ in values:
        value = next(remaining)
        if combination is Combination.MEAN:
            value = value / (weights or 1)
        elif combination is Combination.SMALLEST:
            value = -value
        elif combination is Combination.INCREASES:
            value = value + next(remaining)
        combined.append(value)
    return combined, weights, found


def _as_sent(combination: Combination, value: np.ndarray) -> np.ndarray:
    if combination is not Combination.ONE:
        return np.ravel(value).astype(np.float64)
    data = value.tobytes()
    return np.frombuffer(data + bytes(-len(data) % _WORD), np.float64)


def _as_said(common: np.ndarray, combination: Combination, value: np.ndarray) -> np.ndarray:
    if combination is Combination.ONE:
        common = np.frombuffer(common.tobytes()[: value.nbytes], value.dtype)
    return common.reshape(value.shape)
