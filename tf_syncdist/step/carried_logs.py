"""Chooses the all-reduce that carries a step's metrics and logs, and makes it wait for them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.step import carried_variables
from tf_syncdist.step.carried_variables import CarriedVariables
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.tf_internals import graph_adapter, op_types, variable_adapter
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.graph_analysis.log_formulas import flattened

NEEDS_UPDATE = "a metric depends on the result of the step's last all-reduce"


class CarrierChoice:
    """Analyzes the trace of a Keras step.

    Attributes:
        all_reduce: See `Carried`.
    """

    def __init__(self, tracer: StepTracer, site: TracedStep, traced: Any) -> None:
        self._tracer, self._site, self._traced = tracer, site, traced
        used = tracer.registry.containers(traced.graph.variables)
        self._variables = carried_variables.among(used, tracer.is_undivided)
        self._writes = {
            op: None
            for handle, _ in variable_adapter.captured_by(traced.graph, self._variables)
            for op in handle.consumers()
            if op.type not in op_types.READS
        }
        self._followers: graph_effects.Followers | None = None
        self.all_reduce = _last_with_fixed_number(site, traced.graph)
        if self.all_reduce is not None:
            followers = graph_effects.Followers(site.all_reduce_ends[self.all_reduce])
            if any(op in followers for op in self._writes):
                self.all_reduce = None
            else:
                self._followers = followers

    def apply(self) -> Any:
        """Sets `TracedStep.carried`, and returns the trace to execute."""
        logs = _mean_logs(self._tracer, self._site.logs)
        if (followers := self._followers) is not None:
            # Such a log, as the norm of the summed gradients, is combined after the epoch.
            logs = {k: v for k, v in logs.items() if not any(t.op in followers for t in v)}
        self._site.carried = _carried(self._tracer, self._variables, [*logs], self.all_reduce)
        graph, first = self._traced.graph, [*self._writes]
        if logs:
            with graph.as_default():
                values = [tensor for each in logs.values() for tensor in each]
                first.append(graph_adapter.call_python(_recorder(self._tracer, logs), values, []))
            graph.control_outputs.append(first[-1])
        if followers is not None:
            followers.put_first(first)
        return graph_adapter.redefined(self._traced) if first else self._traced


def carry_in_eager_step(tracer: StepTracer, site: TracedStep, has_computed: bool) -> None:
    """An eager step updates its metrics last, so they get an all-reduce of their own."""
    used = tracer.registry.containers(site.variables)
    logs = _mean_logs(tracer, site.eager_outputs)
    chosen = carried_variables.among(used, tracer.is_undivided)
    site.carried = _carried(tracer, chosen, [*logs], None)
    if has_computed and logs:
        _recorder(tracer, logs)(*(tensor.numpy() for each in logs.values() for tensor in each))


def _carried(
    tracer: StepTracer, of: Sequence[tf.Variable], log_keys: Sequence[str], all_reduce: int | None
) -> CarriedVariables:
    columns = list(map(tracer.column_of, of))
    return CarriedVariables(of, columns, log_keys, all_reduce, tracer.strategy.num_workers)


def _last_with_fixed_number(site: TracedStep, graph: tf.Graph) -> int | None:
    """Returns the last all-reduce that every round of the step executes as its n-th."""
    if len(site.all_reduce_ends) != len(site.exchanges) or graph_effects.has_nested_exchange(graph):
        return None
    unconditional = next((n for n, graphs in enumerate(site.exchanges) if graphs), None)
    if unconditional is None or unconditional:
        return (unconditional or len(site.exchanges)) - 1 if site.exchanges else None
    # With gradient accumulation, a step has either this all-reduce or no round.
    is_single = len(site.exchanges) == 1 and all("Cond" in each for each in site.exchanges[0])
    return 0 if is_single else None


def _mean_logs(tracer: StepTracer, logs: Any) -> dict[str, Sequence[tf.Tensor]]:
    """Returns each device's value of the floating-point scalars that read no metric."""
    weighting = tracer.replica_weighting
    if weighting is None or not isinstance(logs, Mapping):
        return {}
    by_device = tracer.strategy.experimental_local_results
    of_batch = weighting.planned.log_sources.of_batch
    found = {key: by_device(value) for key, value in flattened(logs) if key in of_batch}
    return {key: found[key] for key in sorted(found) if all(map(_is_number, found[key]))}


def _is_number(value: Any) -> bool:
    return isinstance(value, tf.Tensor) and value.dtype.is_floating and value.shape.rank == 0


def _recorder(tracer: StepTracer, logs: Mapping[str, Sequence]) -> Callable[..., list]:
    assert tracer.controller is not None
    increments, count = tracer.controller.all_reduces.increments, len(logs)

    def record(*values: np.ndarray) -> list:
        # Keras averages the devices' logs too.
        increments.add_logs(np.array(values, np.float64).reshape(count, -1).mean(axis=1))
        return []

    return record
