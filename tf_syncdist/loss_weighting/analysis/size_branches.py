"""Compares what a step computes for different static batch sizes, and for an unknown one.

Python code can branch on a shape, and a graph shows only the branch that was taken. So a trace for
one size stands for another only if both apply the same operations to the examples.
"""

from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.size_rules import SHAPE_READERS
from tf_syncdist.loss_weighting.analysis.step_trace import LayerOutput, StepTrace
from tf_syncdist.tf_internals import op_types, subgraphs, variable_adapter

# These keep the values, and libraries omit them if static shapes show that they change nothing.
_OPTIONAL = ("BroadcastTo", "EnsureShape", "Identity", "PlaceholderWithDefault", "Reshape")
# These differ between any two traces, quote the names of tensors, or repeat a static size.
_VARYING_ATTRIBUTES = ("message", "num_elements", "seed", "seed2", "token")
# A Python number reaches an operation through a few others, such as a cast.
_MAX_CONSTANT_DEPTH = 4
# Larger constants are data, and not axes, shapes or factors.
_MAX_CONSTANT_SIZE = 8


class Computation(NamedTuple):
    """What a trace does with the examples on the way to its updates.

    Attributes:
        operations: The operations, the variables that they read, and the built-in layers, in order.
        constants: The numbers that these operations get, by where they get them.
        output_sizes: The dimensions of the model's outputs.
    """

    operations: list[Hashable]
    constants: dict[Hashable, bytes]
    output_sizes: list[int | None]


def takes_other_branch(
    own: Computation, whole: Computation, third: Callable[[], Computation]
) -> bool:
    """Returns whether a replica's batch is treated differently from the global batch.

    `third` returns the computation for yet another size.
    """
    if own.operations != whole.operations:
        return True
    changed = _changed_constants(own, whole)
    if not changed:
        return False
    # A number that is computed from the size has a third value. The loss analysis handles those.
    others = third().constants
    return any(others.get(key) in (own.constants[key], whole.constants[key]) for key in changed)


def holds_for_unknown_size(own: Computation, whole: Computation, unknown: Computation) -> bool:
    """Returns whether a trace with an unknown size computes what those with static sizes do."""
    if unknown.operations != whole.operations or _changed_constants(unknown, whole):
        return False
    # `x.shape[0] or 32` agrees with a global batch of 32, but not with a replica's part of it.
    if _changed_constants(unknown, own):
        return False
    # Metrics align labels by the dimensions of the outputs.
    sizes = zip(own.output_sizes, whole.output_sizes, unknown.output_sizes, strict=False)
    return all(size == static for other, static, size in sizes if other == static)


def _changed_constants(first: Computation, second: Computation) -> list[Hashable]:
    common = first.constants.keys() & second.constants.keys()
    return [key for key in common if first.constants[key] != second.constants[key]]


def computation_of(trace: StepTrace) -> Computation:
    """Describes a trace without the operations that only handle shapes.

    Those may depend on sizes without any branch: a small `tf.zeros` is a constant.
    """
    sizes = [size for output in trace.outputs if output.shape.rank for size in output.shape]
    found = Computation([], {}, sizes)
    relevant = _leading_to_updates(trace)
    variables = {id(v.handle): id(v) for v in variable_adapter.variables_used_in(trace.graph)}
    captured = {inner.op: variables.get(id(outer)) for outer, inner in trace.graph.captures}
    dependent: set[tf.Operation] = set()
    for op in trace.graph.get_operations():
        # The other placeholders stand for the batch, gradients, and outputs of built-in layers.
        is_source = op.type == "Placeholder" and (op not in captured or captured[op] is not None)
        if op not in relevant or not (is_source or any(t.op in dependent for t in _read_by(op))):
            continue
        dependent.add(op)
        found.operations.extend(call.layer for call in _builtin_calls(trace, op))
        if id(op) not in trace.positions or op.type in _OPTIONAL:
            continue
        found.operations.append(captured.get(op.inputs[0].op))
        for each in _bodies_of(op) if op.type in op_types.CONTAINERS else [op]:
            found.operations.append((each.type, _attributes_of(each)))
            for index, tensor in enumerate(each.inputs):
                if tensor.op not in dependent:
                    found.constants.update(_constants_in(tensor, (len(found.operations), index)))
    return found


def _bodies_of(container: tf.Operation) -> list[tf.Operation]:
    """Returns the operations on floats in a condition or a loop. The others may handle shapes."""
    ignored = (*SHAPE_READERS, *_OPTIONAL, *op_types.CONTAINERS)
    return [
        op
        for op in subgraphs.operations_of(container)
        if op.type not in ignored and op.inputs and op.inputs[0].dtype.is_floating
        if op.outputs and op.outputs[0].dtype.is_floating
    ]


def _attributes_of(op: tf.Operation) -> tuple:
    """Returns the attributes that a script can choose, other than shapes and seeds."""
    names = (
        attribute.name
        for attribute in op.op_def.attr
        if attribute.type in ("bool", "float", "int", "list(int)", "string")
    )
    return tuple(str(op.get_attr(name)) for name in names if name not in _VARYING_ATTRIBUTES)


def _leading_to_updates(trace: StepTrace) -> set[tf.Operation]:
    """Returns the operations from whose results the losses and the gradients are computed."""
    losses = [target for target, _ in trace.targets.values()]
    gradients = [gradient for given in trace.updates.values() for gradient in given]
    pending, found = [*trace.outputs, *losses, *gradients], set()
    while pending:
        tensor = pending.pop()
        if not tf.is_symbolic_tensor(tensor) or tensor.op in found:
            continue
        found.add(tensor.op)
        pending += _read_by(tensor.op)
        # Only its declaration has the inputs of a placeholder.
        for declaration in trace.declarations.get(id(tensor), ()):
            pending += tf.nest.flatten(list(declaration))
    return found


def _read_by(op: tf.Operation) -> list[tf.Tensor]:
    return [] if op.type in SHAPE_READERS else list(op.inputs)


def _builtin_calls(trace: StepTrace, op: tf.Operation) -> Iterator[LayerOutput]:
    for output in op.outputs:
        for declaration in trace.declarations.get(id(output), ()):
            if isinstance(declaration, LayerOutput) and declaration.is_builtin:
                yield declaration


def _constants_in(
    tensor: tf.Tensor, path: tuple, depth: int = 0
) -> Iterator[tuple[Hashable, bytes]]:
    """Yields the numbers from which a tensor is computed, each with its path through the graph."""
    op = tensor.op
    if op.type == "Const" and tensor.dtype != tf.string:
        if tensor.shape.num_elements() <= _MAX_CONSTANT_SIZE:
            for index, number in enumerate(np.ravel(tf.get_static_value(tensor))):
                yield (*path, tuple(tensor.shape), index), number.tobytes()
    elif depth < _MAX_CONSTANT_DEPTH and op.type not in op_types.CONTAINERS:
        for index, given in enumerate(_read_by(op)):
            yield from _constants_in(given, (*path, op.type, index), depth + 1)
