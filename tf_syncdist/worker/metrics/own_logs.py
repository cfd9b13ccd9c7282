"""Logs and metrics of a program's own, such as what a `train_step` returns besides metrics."""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting import planning
from tf_syncdist.tf_internals import optimizer_adapter, variable_adapter
from tf_syncdist.tf_internals.graph_analysis.log_formulas import flattened
from tf_syncdist.tf_internals.nested_metrics import each_metric
from tf_syncdist.tf_internals.variables import optimizers_of
from tf_syncdist.worker.metrics.global_logs import GlobalLogs


def common(
    model: keras.Model,
    logs: Mapping[str, Any],
    combined: Callable[[Mapping[str, Any]], dict[str, Any]],
) -> dict[str, Any]:
    """Returns the logs of the last step, with the same values on all workers.

    A log that the step computes from metrics is recomputed from those of all workers. If the trace
    does not tell, a log counts as the metric of the same name. `combined` handles the rest.
    """
    flat = dict(flattened(logs))
    results = of_metrics(model, flat)
    same = results | combined({k: value for k, value in flat.items() if k not in results})
    # The history has them in the program's order.
    return {key: same[key] for key in flat}


def of_all_devices(model: keras.Model, logs: dict[str, Any]) -> dict[str, Any]:
    """Returns an evaluation's last logs. Keras has averaged the results of the devices' metrics."""
    formulas = planning.log_sources(model, "test").formulas
    if not formulas:
        return logs
    return {key: formulas[key]() if key in formulas else value for key, value in flattened(logs)}


def of_metrics(model: keras.Model, keys: Collection[str]) -> dict[str, Any]:
    """Computes those of some logs that come from metrics alone."""
    sources = planning.log_sources(model)
    found = {key: sources.formulas[key]() for key in keys if key in sources.formulas}
    missing = {*keys} - found.keys() - sources.of_batch
    for key, value in _results(model) if missing else ():
        if key in missing:
            found[key] = value
            missing.remove(key)
            if not missing:
                break
    return found


def to_python(original: Callable, logs: Any) -> Any:
    """Replaces Keras' conversion of logs to numbers, which would read all of them."""
    return logs if isinstance(logs, GlobalLogs) else original(logs)


def like(logs: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns logs with other values, which are arrays or numbers as their own were."""

    def instead(key: str, own: Any) -> Any:
        if isinstance(own, Mapping):
            return like(own, values)
        if isinstance(own, np.ndarray):
            return np.asarray(values[key], own.dtype)
        return float(values[key]) if isinstance(own, float) else values[key]

    return {key: instead(key, own) for key, own in logs.items()}


def take_in(model: Any, is_known: Callable[[tf.Variable], bool]) -> None:
    """Makes what optimizers and metrics hold anew where it was made outside of the scope.

    Nothing would combine it. Programs compile a model once more to train other layers of it, or
    have a list of metrics at the top, and Keras does not mind. Legacy Keras does.
    """
    if not isinstance(model, keras.Model):
        return
    optimizers = optimizer_adapter.with_wrapped(optimizers_of(model).values())
    owners = (*optimizers, *each_metric(model.metrics))
    # A wrapper also lists the variables of its inner optimizers, which follow it and own them.
    strange = {id(v): (o, v) for o in owners for v in o.variables if not is_known(v.value)}
    if not strange:
        return
    with model.distribute_strategy.scope():
        for owner, variable in strange.values():
            with tf.name_scope(owner.name):
                if isinstance(owner, keras.optimizers.Optimizer):
                    optimizer_adapter.move_optimizer(owner, [variable])
                else:
                    variable_adapter.recreate_in_scope(variable)
        # What was traced before has the old ones.
        model.make_train_function(force=True)
        model.make_test_function(force=True)


def doubt_without_graph(model: keras.Model) -> str:
    """Says which metrics may be combined wrongly, as there is no graph to tell how; or nothing."""
    if not model.run_eagerly:
        return ""
    names = [
        metric.name
        for metric in each_metric(model.metrics)
        if not is_of_keras(metric) and any(v.aggregation == "sum" for v in metric.variables)
    ]
    if not names:
        return ""
    return (
        f"the variables of the metric(s) {', '.join(map(repr, names))} are summed over workers "
        "after each epoch, because their updates cannot be analyzed with run_eagerly=True. If they "
        "are not sums, create them with self.add_variable(..., aggregation='mean') or "
        "aggregation='only_first_replica'"
    )


def _results(model: keras.Model) -> Iterator[tuple[str, Any]]:
    """Yields names and results of metrics that training has updated."""
    for metric in model.metrics:
        # A metric that the training function leaves alone, as Keras' own of the loss, has none.
        if any(np.any(v.numpy()) for v in metric.variables):
            result = metric.result()
            yield from result.items() if isinstance(result, Mapping) else [(metric.name, result)]


def is_of_keras(metric: keras.metrics.Metric) -> bool:
    """Returns whether Keras' own code updates a metric, whose states are sums then."""
    return type(metric).update_state.__module__.startswith("keras.")
