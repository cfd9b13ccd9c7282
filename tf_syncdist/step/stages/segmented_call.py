"""Describes a compiled step to `segment_plan.py`, and has the cutter emit its segments.

Each segment is a `tf.function(jit_compile=True)`. Marking operations with `_XlaScope` would be
simpler, but TensorFlow drops those marks when it rewrites a graph, and then runs the operations
without XLA.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.propagation.layer_groups import layer_groups
from tf_syncdist.propagation.link_speed import UNMEASURED, LinkSpeed
from tf_syncdist.step.stages import recomputation, shape_values
from tf_syncdist.step.stages.segment_plan import LayerGroup, Node, assign_segments
from tf_syncdist.step.stages.step_cutter import StepCutter
from tf_syncdist.tf_internals.graph_analysis import graph_effects

# The size of their outputs depends on values. XLA pads such a tensor within one function, but would
# compile the next segment again for each size.
_DATA_DEPENDENT_SIZES = (
    "DynamicPartition",
    "ListDiff",
    "NonMaxSuppressionV3",
    "NonMaxSuppressionV4",
    "Unique",
    "UniqueV2",
    "Where",
)


def call_in_segments(
    traced: Any,
    arguments: Sequence[tf.Tensor],
    gradients: Sequence[tuple[tf.Variable, Sequence[tf.Tensor]]],
    on_gpu: bool = False,
    link: LinkSpeed = UNMEASURED,
) -> Any:
    """Emits the equivalent of a call of `traced`, in which gradients are ready early.

    Args:
        traced: A concrete function with a forward and a backward pass.
        arguments: Its flat tensor arguments.
        gradients: Each trained variable, with the tensors of `traced` that hold its gradient.
        on_gpu: Whether to keep shapes from passing through the host (`shape_values.py`), and to
            save memory by repeating operations (`recomputation.py`).
        link: Decides how small a group of layers may be.
    """
    cutter = StepCutter(traced)
    graph, outputs = cutter.graph, cutter.returned
    operations, copied = _operations(cutter)
    numbers = {op.name: number for number, op in enumerate(operations)}
    groups = _groups(graph, gradients, numbers, copied, link)
    nodes = _nodes(operations, numbers)
    segments = assign_segments(nodes, groups)
    for number, (op, node) in enumerate(zip(operations, nodes, strict=True)):
        if op.type in shape_values.SHAPE_OPS and node.inputs and not node.is_bound:
            # The backward pass would otherwise keep an activation only to read its shape.
            segments[number] = max(segments[n] for n in (*node.inputs, *node.after))
    members: dict[int, list[tf.Operation]] = {}
    for op, segment in zip(operations, segments, strict=True):
        members.setdefault(segment, []).append(op)

    known = dict(zip(cutter.arguments, arguments, strict=True))
    derived: set[str] = set()
    if on_gpu:
        bound = {op.name for op, node in zip(operations, nodes, strict=True) if node.is_bound}
        derived = shape_values.derived_operations(operations)
        derived |= recomputation.cheap_operations(operations, bound)
    bodies = {segment: _with_repeated(ops, derived, numbers) for segment, ops in members.items()}
    returned = {tensor.name for tensor in outputs}
    passed: dict[str, tf.Tensor] = {}
    for body in bodies.values():
        others = numbers.keys() - {op.name for op in body}
        passed |= {t.name: t for op in body for t in op.inputs if t.op.name in others}
    encoded = {name for name, t in passed.items() if on_gpu and shape_values.is_shape(t)} - returned
    used_later = returned | passed.keys()
    constant_outputs = [t for t in outputs if t.op.name not in numbers]
    for segment, ops in sorted(members.items()):
        fetches = [t for op in ops for t in op.outputs if t.name in used_later]
        fetches += constant_outputs if segment == max(members) else []
        used = [*fetches, *(tensor for op in bodies[segment] for tensor in op.inputs)]
        repeated = {t.op.name: t.op for t in used if t.op.name in copied}
        definitions = [op.node_def for op in (*repeated.values(), *bodies[segment])]
        names = [tensor.name for tensor in fetches]
        known |= cutter.as_function(definitions, names, compiles=True, encoded=encoded)(known)
    return cutter.pack(known[tensor.name] for tensor in outputs)


def _operations(cutter: StepCutter) -> tuple[list[tf.Operation], dict[str, tf.Operation]]:
    """Returns the operations that belong to one segment, and those that each user repeats.

    Constants and reads of unchanged variables are repeated, which costs nothing, whereas an output
    of a segment is a copy.
    """
    graph = cutter.graph
    skipped = {tensor.op.name for tensor in (*graph.inputs, *graph.outputs)}
    # The outputs wait for all side effects through a `NoOp`.
    skipped |= {c.name for t in graph.outputs for c in t.op.control_inputs if c.type == "NoOp"}
    unchanged = {
        handle.name
        for handle in graph.inputs
        if all(op.type == "ReadVariableOp" for op in handle.consumers())
    }
    own, copied = [], {}
    for op in (graph.get_operation_by_name(node.name) for node in cutter.nodes):
        if op.type == "Const" or (op.type == "ReadVariableOp" and op.inputs[0].name in unchanged):
            copied[op.name] = op
        elif op.name not in skipped:
            own.append(op)
    return own, copied


def _with_repeated(
    ops: Sequence[tf.Operation], repeatable: Collection[str], numbers: Mapping[str, int]
) -> list[tf.Operation]:
    """Returns a segment's operations and the `repeatable` ones that they need, in order."""
    found, pending = {op.name: op for op in ops}, list(ops)
    while pending:
        for source in (tensor.op for tensor in pending.pop().inputs):
            if source.name in repeatable and source.name not in found:
                found[source.name] = source
                pending.append(source)
    return sorted(found.values(), key=lambda op: numbers[op.name])


def _nodes(operations: Sequence[tf.Operation], numbers: Mapping[str, int]) -> list[Node]:
    nodes: list[Node] = []
    # The operations whose values depend on variables or randomness, and those with padded outputs.
    varying: set[str] = set()
    padded: set[str] = set()
    for op in operations:
        sources = [tensor.op for tensor in op.inputs]
        reads_state = any(s.type == "ReadVariableOp" or s.name in varying for s in sources)
        if op.type not in shape_values.SHAPE_OPS and (reads_state or op.op_def.is_stateful):
            varying.add(op.name)
        has_open_size = not all(tensor.shape.is_fully_defined() for tensor in op.outputs)
        is_of_padded = any(source.name in padded for source in sources)
        if op.type in _DATA_DEPENDENT_SIZES or (is_of_padded and (has_open_size or _is_int(op))):
            padded.add(op.name)
        # XLA may need an integer argument as a constant, and then compiles once for each value.
        is_bound = op.name in padded or (op.name in varying and _is_int(op))
        is_bound |= any(tensor.dtype in (tf.variant, tf.resource) for tensor in op.outputs)
        inputs = tuple(numbers[s.name] for s in sources if s.name in numbers)
        after = tuple(numbers[c.name] for c in op.control_inputs if c.name in numbers)
        nodes.append(Node(inputs, after, is_bound))
    return nodes


def _is_int(op: tf.Operation) -> bool:
    return any(tensor.dtype.is_integer for tensor in op.outputs)


def _groups(
    graph: tf.Graph,
    gradients: Sequence[tuple[tf.Variable, Sequence[tf.Tensor]]],
    numbers: Mapping[str, int],
    copied: Mapping[str, tf.Operation],
    link: LinkSpeed,
) -> list[LayerGroup]:
    """Groups the variables as their gradients' buckets do, and sorts the groups by first use."""
    handles = graph_effects.handles_of(graph, [variable for variable, _ in gradients])
    readers: dict[int, list[int]] = {}
    for handle in (tensor for tensor in graph.inputs if id(tensor) in handles):
        for op in handle.consumers():
            users = op.outputs[0].consumers() if op.name in copied else [op]
            found = (numbers[user.name] for user in users if user.name in numbers)
            readers.setdefault(id(handles[id(handle)]), []).extend(found)
    # A sparse gradient has two tensors, and a bucket of its own.
    sizes = [v.shape.num_elements() * v.dtype.size * (len(parts) == 1) for v, parts in gradients]
    groups = []
    for members in layer_groups(sizes, link=link):
        pairs = [gradients[index] for index in members]
        makers = (tensor.op.name for _, parts in pairs for tensor in parts)
        groups.append(
            LayerGroup(
                readers=[n for variable, _ in pairs for n in readers.get(id(variable), ())],
                gradients=[numbers[name] for name in makers if name in numbers],
            )
        )
    return sorted(groups, key=lambda group: min(group.readers, default=len(numbers)))
