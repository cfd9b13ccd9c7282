"""Finds a subset of a traced graph's operations, and copies it into another graph."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import tensorflow as tf

# A copy omits this attribute, which may refer to nodes that are not copied.
COLOCATION = "_class"


def name_of(given: str) -> str:
    """Returns the full tensor name for a `NodeDef` input, adding ":0" if it has no output index."""
    return given if ":" in given else f"{given}:0"


def inputs_of(node: Any) -> list[str]:
    """Returns the names of a node's input tensors, without control dependencies."""
    return [name_of(given) for given in node.input if not given.startswith("^")]


def functions_in(node: Any) -> list[Any]:
    """Returns the functions in a `NodeDef`'s attributes, ordered by attribute."""
    values = [node.attr[key] for key in sorted(node.attr)]
    return [f for value in values for f in (value.func, *value.list.func) if f.name]


def sources(
    tensors: Iterable[tf.Tensor], follows: Callable[[tf.Tensor], bool] = lambda tensor: True
) -> Iterator[tf.Tensor]:
    """Yields tensors and all that they are computed from, as far as `follows` holds."""
    seen, pending = set(), list(tensors)
    while pending:
        tensor = pending.pop()
        if id(tensor) not in seen and follows(tensor):
            seen.add(id(tensor))
            yield tensor
            pending += tensor.op.inputs


def operations_between(given: Iterable[tf.Tensor], result: tf.Tensor) -> list[tf.Operation] | None:
    """Returns the operations that compute `result`; `None` unless it depends on `given` alone."""
    known = set(map(id, given))
    found = list(dict.fromkeys(t.op for t in sources([result], lambda t: id(t) not in known)))
    return None if any(op.type == "Placeholder" or op.op_def.is_stateful for op in found) else found


def in_order(nodes: Sequence[Any]) -> list[Any]:
    """Sorts nodes topologically, and otherwise keeps their order.

    Creation order is not enough: TensorFlow adds inputs to an existing loop when it differentiates
    it.
    """
    waiting = {node.name: node for node in nodes}
    found, left = [], list(reversed(nodes))
    while left:
        makers = (name.split(":")[0] for name in inputs_of(left[-1]))
        if before := [waiting[name] for name in makers if name in waiting]:
            left += before
        elif (node := waiting.pop(left.pop().name, None)) is not None:
            found.append(node)
    return found


def emit(
    graph: tf.Graph,
    nodes: Iterable[Any],
    library: Any,
    given: Mapping[str, tf.Tensor],
    fetches: Sequence[str],
) -> list[tf.Tensor]:
    """Copies nodes of a function's graph into the current graph, which orders their side effects.

    Args:
        graph: The source graph. Its captured tensors are captured again.
        nodes: The `NodeDef`s to copy.
        library: The functions that the nodes may call.
        given: Replacements, by tensor name, for the outputs of nodes that are not copied.
        fetches: The names of the tensors to return.
    """
    definition = tf.compat.v1.GraphDef(library=library, versions=graph.graph_def_versions)
    for node in nodes:
        copied = definition.node.add()
        copied.CopyFrom(node)
        copied.input[:] = inputs_of(node)
        copied.attr.pop(COLOCATION, None)
    here = tf.compat.v1.get_default_graph()
    known = {inner.name: outer for outer, inner in graph.captures} | dict(given)
    used = {name for node in definition.node for name in node.input}.union(fetches)
    mapped = {name: here.capture(known[name]) for name in sorted(used) if name in known}
    made = [name for name in fetches if name not in mapped]
    inputs = {n: mapped[n] for node in definition.node for n in node.input if n in mapped}
    found = tf.graph_util.import_graph_def(definition, inputs, made, name="part") or ()
    mapped |= zip(made, found, strict=True)
    return [mapped[name] for name in fetches]
