"""Emits some operations of a traced graph into another one."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import tensorflow as tf


def name_of(given: str) -> str:
    """Returns the name of the tensor that stands for one of a node's inputs."""
    return given if ":" in given else f"{given}:0"


def inputs_of(node: Any) -> list[str]:
    """Returns the names of the tensors that a node is given."""
    return [name_of(given) for given in node.input if not given.startswith("^")]


def in_order(nodes: Sequence[Any]) -> list[Any]:
    """Returns nodes in their order, but each behind its inputs.

    What the gradient of a loop needs is given to that loop long after it was made.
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
    """Emits nodes of a function's graph into the current one, which keeps effects in their order.

    Args:
        library: The functions that they may call.
        given: By their names, what stands for tensors of other nodes. What the graph has captured
            is captured again.
        fetches: The names of the tensors to return.
    """
    definition = tf.compat.v1.GraphDef(library=library, versions=graph.graph_def_versions)
    for node in nodes:
        copied = definition.node.add()
        copied.CopyFrom(node)
        copied.input[:] = inputs_of(node)
        copied.attr.pop("_class", None)  # Where others are that are left out.
    here = tf.compat.v1.get_default_graph()
    known = {inner.name: outer for outer, inner in graph.captures} | dict(given)
    used = {name for node in definition.node for name in node.input}.union(fetches)
    mapped = {name: here.capture(known[name]) for name in sorted(used) if name in known}
    made = [name for name in fetches if name not in mapped]
    inputs = {n: mapped[n] for node in definition.node for n in node.input if n in mapped}
    found = tf.graph_util.import_graph_def(definition, inputs, made, name="part") or ()
    mapped |= zip(made, found, strict=True)
    return [mapped[name] for name in fetches]
