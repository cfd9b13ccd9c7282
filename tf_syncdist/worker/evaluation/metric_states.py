"""Decides whether a model can be evaluated in shards, and merges the shards' metric states."""

import functools
import re
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import layer_adapter, op_types, subgraphs, variable_adapter
from tf_syncdist.tf_internals import variables as vars_lib
from tf_syncdist.tf_internals.graph_analysis import update_rules
from tf_syncdist.tf_internals.nested_metrics import each_metric
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.worker.metrics import combining, own_logs

# The reductions that can merge the metric states of shards in any order.
_TOGETHER: dict[Combination, Callable] = {
    Combination.SUM: np.add,
    Combination.LARGEST: np.maximum,
    Combination.SMALLEST: np.minimum,
}


class MetricStates:
    """The metric variables of a model, and the reduction of each.

    Attributes:
        variables: The variables that `inspect` has found.
        is_random: Whether `inspect_step` has found that the step draws random numbers.
    """

    def __init__(self, tracer: StepTracer) -> None:
        self._strategy, self._registry = tracer.strategy, tracer.registry
        self.variables: list[tf.Variable] = []
        self.is_random = False
        # By the `id` of the variable. The default is a sum.
        self._combinations: dict[int, Combination] = {}

    @property
    def combinations(self) -> list[Combination]:
        return [self._combinations.get(id(v), Combination.SUM) for v in self.variables]

    def values(self) -> list[np.ndarray]:
        """Returns this worker's value of each variable, as float64."""
        return [
            combining.over_replicas(
                combination, [c.numpy() for c in variable_adapter.components(v)]
            )
            for combination, v in zip(self.combinations, self.variables, strict=True)
        ]

    def gained(self, before: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Returns this worker's contribution to the metrics since they had the values `before`."""
        each = zip(self.combinations, self.values(), before, strict=True)
        return [value - start if how is Combination.SUM else value for how, value, start in each]

    def merge(self, first: Sequence[np.ndarray], second: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Merges the contributions of two shards."""
        each = zip(self.combinations, first, second, strict=True)
        return [_TOGETHER[how](one, other) for how, one, other in each]

    def final(self, total: Sequence[np.ndarray], before: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Returns the variables' values from the merged contributions and the initial values."""
        each = zip(self.combinations, total, before, strict=True)
        return [value + start if how is Combination.SUM else value for how, value, start in each]

    def inspect(self, model: keras.Model) -> str:
        """Collects the metric variables; returns why evaluation cannot be sharded, or "".

        It checks the model's layers and metrics.
        """
        if why := why_stateful(model):
            return why
        metrics = [*each_metric(model.metrics)]
        self.variables = [
            v.value
            for m in metrics
            for v in m.variables
            if variable_adapter.is_sync_on_read(v.value)
        ]
        for metric in metrics:
            if not (metric.variables or own_logs.is_of_keras(metric)):
                return f"the metric {metric.name!r} keeps its state outside of Keras' variables"
        return ""

    def inspect_step(self, model: keras.Model, batch: Any) -> str:
        """Traces `test_step` for a batch or its spec; returns why it prevents sharding, or ""."""
        if model.run_eagerly:
            return "custom metrics or a custom `test_step` cannot be analyzed with run_eagerly=True"
        # The loss analysis of the step is cached with this function.
        model.make_test_function()
        # The strategy would try to compile `test_step` itself, but this trace is never executed.
        test_step = functools.partial(model.test_step)
        step = tf.function(
            lambda data: self._strategy.run(test_step, args=(data,)), autograph=False
        )
        try:
            traced = step.get_concrete_function(batch)
        except Exception as e:  # noqa: BLE001 - whatever the user's own code objects to
            return f"`test_step` cannot be traced by itself ({e})"
        logs, known = traced.structured_outputs, model.get_metrics_result()
        if not isinstance(logs, dict) or {*logs} != {*known}:
            return "`test_step` does not return exactly the model's metrics"
        if calls_python_outside_layers(traced.graph, model):
            return "a metric or `test_step` calls Python, where it may keep state"
        self.is_random = draws_random_numbers(traced.graph)
        used = traced.graph.variables
        metrics = {id(v) for v in used if variable_adapter.is_sync_on_read(v)}
        rules = update_rules.find(traced, used, metrics)
        for variable in self._registry.containers(used):
            rule = rules.get(id(variable_adapter.components(variable)[0]))
            if rule is None or vars_lib.is_random_state(variable):
                continue
            combination = combining.of_parts(variable, rule)
            if not variable_adapter.is_sync_on_read(variable) or combination not in _TOGETHER:
                name = variable.name.split(":")[0]
                return f"the variable {name!r} is not a metric's sum, maximum or minimum"
            self._combinations[id(variable)] = combination
            combining.prepare_metric(variable, rule)
        return ""


def overrides(model: keras.Model, method: str) -> bool:
    """Returns whether a model replaces a method of `keras.Model`."""
    return getattr(type(model), method) is not getattr(keras.Model, method) or method in vars(model)


def has_stock_metrics(model: keras.Model) -> bool:
    """Returns whether only Keras' own code updates the metrics, whose states are then sums."""
    if overrides(model, "test_step") or overrides(model, "compute_metrics"):
        return False
    return all(map(own_logs.is_of_keras, each_metric(model.metrics)))


def why_stateful(model: keras.Model) -> str:
    """Returns why a model's layers must see all batches in order, or ""."""
    if any(getattr(layer, "stateful", False) for layer in layer_adapter.all_layers(model)):
        return "recurrent layers with `stateful=True` carry state from one batch to the next"
    return ""


def draws_random_numbers(graph: tf.Graph) -> bool:
    """Returns whether a step advances a random generator."""
    stateful = (op.type for op in subgraphs.operations_in(graph) if op.op_def.is_stateful)
    if any(map(op_types.is_random, stateful)):
        return True
    return any(map(vars_lib.is_random_state, graph.variables))


def calls_python_outside_layers(graph: tf.Graph, model: keras.Model) -> bool:
    """Returns whether a step calls the program's Python code, other than in a layer or a loss."""
    # The name of an operation contains those of the layers that have created it.
    scopes = {_unnumbered(layer.name) for layer in layer_adapter.all_layers(model)} | {
        "compile_loss"
    }
    for op in subgraphs.operations_in(graph):
        if op.type in op_types.PYTHON_CALLS and scopes.isdisjoint(_scopes_of(op)):
            module = getattr(subgraphs.python_function(op), "__module__", None) or ""
            if not module.startswith("tf_syncdist."):
                return True
    return False


def _scopes_of(operation: tf.Operation) -> list[str]:
    return [_unnumbered(scope) for scope in operation.name.split("/")[:-1]]


def _unnumbered(name: str) -> str:
    return re.sub(r"(_\d+)+$", "", name)
