"""Emits a function that was traced for XLA as a sequence of compiled functions.

Each segment is a `tf.function(jit_compile=True)`. Marking operations with `_XlaScope` would be
simpler, but TensorFlow drops those marks when it rewrites a graph, and then runs the operations
without XLA.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.propagation.layer_groups import layer_groups
from tf_syncdist.training.graph_analysis import graph_effects
from tf_syncdist.training.overlap import shape_values
from tf_syncdist.training.overlap.segment_plan import LayerGroup, Node, assign_segments
from tf_syncdist.training.tf_internals import graph_parts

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

Tensors = Mapping[str, tf.Tensor]


def call_in_segments(
    traced: Any,
    arguments: Sequence[tf.Tensor],
    gradients: Sequence[tuple[tf.Variable, Sequence[tf.Tensor]]],
    on_gpu: bool = False,
) -> Any:
    """Emits the equivalent of a call of `traced`, in which gradients are ready early.

    Args:
        traced: A concrete function with a forward and a backward pass.
        arguments: Its flat tensor arguments.
        gradients: Each trained variable, with the tensors of `traced` that hold its gradient.
        on_gpu: Whether to keep shapes from passing through the host; see `shape_values.py`.
    """
    graph = traced.graph
    outputs = [output.op.inputs[0] for output in graph.outputs]
    operations, copied = _operations(graph)
    numbers = {op.name: number for number, op in enumerate(operations)}
    groups = _groups(graph, gradients, numbers, copied)
    nodes = _nodes(operations, numbers)
    segments = assign_segments(nodes, groups)
    for number, (op, node) in enumerate(zip(operations, nodes, strict=True)):
        if on_gpu and op.type in shape_values.SHAPE_OPS and node.inputs and not node.is_bound:
            # The backward pass would otherwise keep an activation only to read its shape.
            segments[number] = max(segments[n] for n in (*node.inputs, *node.after))
    members: dict[int, list[tf.Operation]] = {}
    for op, segment in zip(operations, segments, strict=True):
        members.setdefault(segment, []).append(op)

    given = [*arguments, *traced.captured_inputs]
    known = {inner.name: outer for inner, outer in zip(graph.inputs, given, strict=True)}
    library = graph.as_graph_def().library
    derived = shape_values.derived_operations(operations) if on_gpu else set()
    bodies = {segment: _with_repeated(ops, derived, numbers) for segment, ops in members.items()}
    returned = {tensor.name for tensor in outputs}
    passed: dict[str, tf.Tensor] = {}
    for body in bodies.values():
        others = numbers.keys() - {op.name for op in body}
        passed |= {t.name: t for op in body for t in op.inputs if t.op.name in others}
    encoded = {name for name, t in passed.items() if on_gpu and shape_values.is_shape(t)} - returned
    used_later = returned | passed.keys()
    constant_outputs = [t for t in outputs if t.op.name in copied]
    for segment, ops in sorted(members.items()):
        fetches = [t for op in ops for t in op.outputs if t.name in used_later]
        fetches += constant_outputs if segment == max(members) else []
        known |= _call_segment(graph, library, bodies[segment], copied, known, fetches, encoded)

    results = iter(known[tensor.name] for tensor in outputs)
    flat = tf.nest.flatten(traced.structured_outputs, expand_composites=True)
    flat = [None if leaf is None else next(results) for leaf in flat]
    return tf.nest.pack_sequence_as(traced.structured_outputs, flat, expand_composites=True)


def _operations(graph: tf.Graph) -> tuple[list[tf.Operation], dict[str, tf.Operation]]:
    """Returns the operations that belong to one segment, and those that each user repeats.

    Constants and reads of unchanged variables are repeated, which costs nothing, whereas an output
    of a segment is a copy.
    """
    skipped = {tensor.op.name for tensor in (*graph.inputs, *graph.outputs)}
    # The outputs wait for all side effects through a `NoOp`.
    skipped |= {c.name for t in graph.outputs for c in t.op.control_inputs if c.type == "NoOp"}
    unchanged = {
        handle.name
        for handle in graph.inputs
        if all(op.type == "ReadVariableOp" for op in handle.consumers())
    }
    ordered = graph_parts.in_order([op.node_def for op in graph.get_operations()])
    own, copied = [], {}
    for op in (graph.get_operation_by_name(node.name) for node in ordered):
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
    for members in layer_groups(sizes):
        pairs = [gradients[index] for index in members]
        makers = (tensor.op.name for _, parts in pairs for tensor in parts)
        groups.append(
            LayerGroup(
                readers=[n for variable, _ in pairs for n in readers.get(id(variable), ())],
                gradients=[numbers[name] for name in makers if name in numbers],
            )
        )
    return sorted(groups, key=lambda group: min(group.readers, default=len(numbers)))


def _call_segment(
    graph: tf.Graph,
    library: Any,
    ops: Sequence[tf.Operation],
    copied: Mapping[str, tf.Operation],
    known: Tensors,
    fetches: Sequence[tf.Tensor],
    encoded: Collection[str],
) -> dict[str, tf.Tensor]:
    """Emits a compiled call of `ops`; returns the tensors for `fetches` by their names.

    The tensors that `encoded` names pass between segments in the form of `shape_values.encode`.
    """
    used = [*fetches, *(tensor for op in ops for tensor in op.inputs)]
    repeated = {t.op.name: t.op for t in used if t.op.name in copied}
    nodes = [op.node_def for op in (*repeated.values(), *ops)]
    names = [tensor.name for tensor in fetches]

    def segment() -> list[tf.Tensor]:
        shapes = {t.name: t for t in used if t.name in encoded and t.name in known}
        decoded = {name: shape_values.decode(known[name], t) for name, t in shapes.items()}
        values = graph_parts.emit(graph, nodes, library, {**known, **decoded}, names)
        pairs = zip(names, values, strict=True)
        return [shape_values.encode(value) if name in encoded else value for name, value in pairs]

    results = tf.function(segment, autograph=False, jit_compile=True).get_concrete_function()()
    for result, fetched in zip(results, fetches, strict=True):
        if fetched.name not in encoded:
            result.set_shape(fetched.shape)
    return dict(zip(names, results, strict=True))
