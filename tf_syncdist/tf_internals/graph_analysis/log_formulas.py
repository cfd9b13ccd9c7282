"""Finds the logs of a traced step that are computed from metrics alone, whatever their keys are.

Such a log covers the whole epoch so far. It must be recomputed from the metric variables of all
workers; averaging the workers' values, as for a log of the last batch, would be wrong.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, graph_parts, op_types, variable_adapter


@dataclasses.dataclass(frozen=True)
class LogSources:
    """What the logs of a step are computed from. A key in no attribute is unknown.

    Attributes:
        formulas: For each log of metrics alone, a function that returns its current value.
        of_batch: The keys of the logs that read no metric.
        mixed: The keys of the logs that read both a metric and another input of the step.
    """

    formulas: Mapping[str, Callable[[], tf.Tensor]] = dataclasses.field(default_factory=dict)
    of_batch: frozenset[str] = frozenset()
    mixed: frozenset[str] = frozenset()


def flattened(logs: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yields the entries of nested logs, as Keras passes them to callbacks."""
    for key, value in logs.items():
        if isinstance(value, Mapping):
            yield from flattened(value)
        else:
            yield key, value


def sources_of(logs: Any, graph: tf.Graph, variables: Sequence[tf.Variable]) -> LogSources:
    """Classifies the `logs` that a step traced in `graph` returns; `variables` are the metrics'."""
    handles = {handle.name: v for handle, v in variable_adapter.captured_by(graph, variables)}
    formulas, of_batch, mixed = {}, set(), set()
    for key, value in flattened(logs if isinstance(logs, Mapping) else {}):
        if not tf.is_symbolic_tensor(value):
            continue
        operations = {tensor.op for tensor in graph_parts.sources([value])}
        reads = [op for op in operations if any(t.name in handles for t in op.inputs)]
        others = [op for op in operations - set(reads) if op.name + ":0" not in handles]
        if not reads:
            of_batch.add(key)
        elif all(op.type == "ReadVariableOp" for op in reads) and all(map(_is_pure, others)):
            given = {op.outputs[0].name: handles[op.inputs[0].name] for op in reads}
            formulas[key] = _formula([op.node_def for op in others], given, value.name)
        elif any(op.type == "Placeholder" for op in others):
            mixed.add(key)
    return LogSources(formulas, frozenset(of_batch), frozenset(mixed))


def _is_pure(op: tf.Operation) -> bool:
    """Returns whether an operation can be copied out of its graph and computed again."""
    return not (op.type in ("Placeholder", *op_types.CONTAINERS) or op.op_def.is_stateful)


def _formula(
    nodes: Sequence[Any], reads: Mapping[str, tf.Variable], result: str
) -> Callable[[], tf.Tensor]:
    @tf.function(autograph=False)
    def compute(values: dict[str, tf.Tensor]) -> tf.Tensor:
        return graph_parts.emit(graph_adapter.FuncGraph("logs"), nodes, None, values, [result])[0]

    @functools.cache
    def traced() -> Callable:
        # A concrete function also runs under `tf.config.run_functions_eagerly`.
        specs = {name: tf.TensorSpec(v.shape, v.dtype) for name, v in reads.items()}
        return compute.get_concrete_function(specs)

    def evaluate() -> tf.Tensor:
        # An eager read of a metric variable returns its value over all workers.
        return traced()({name: tf.convert_to_tensor(v) for name, v in reads.items()})

    return evaluate
