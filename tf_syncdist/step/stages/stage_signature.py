"""Describes a stage without the names of its operations, so that equal stages share a function.

XLA generates the code of a model's repeated blocks once, but only within one function. Separate
functions for equal segments would each be compiled, for every batch size.
"""

from collections.abc import Collection, Hashable, Sequence
from typing import Any

from tf_syncdist.tf_internals import graph_parts


def inputs(nodes: Sequence[Any], fetches: Sequence[str]) -> list[str]:
    """Returns the tensors that a stage needs but does not compute, in the order of their use."""
    own = {node.name for node in nodes}
    used = [*(name for node in nodes for name in graph_parts.inputs_of(node)), *fetches]
    return [name for name in dict.fromkeys(used) if name.split(":")[0] not in own]


def signature(nodes: Sequence[Any], fetches: Sequence[str], encoded: Collection[str]) -> Hashable:
    """Returns a value that is equal only for stages that compute the same from their `inputs`.

    Args:
        nodes: The `NodeDef`s of the stage.
        fetches: The names of its outputs.
        encoded: The tensors that pass between stages in another form.
    """
    input_numbers = {name: number for number, name in enumerate(inputs(nodes, fetches))}
    node_numbers = {node.name: number for number, node in enumerate(nodes)}

    def source(name: str) -> Hashable:
        node, output = name.split(":")
        return input_numbers[name] if name in input_numbers else (node_numbers[node], output)

    operations = tuple((_operation(n), *map(source, graph_parts.inputs_of(n))) for n in nodes)
    boundary = tuple((source(name), name in encoded) for name in (*input_numbers, *fetches))
    return operations, boundary


def _operation(node: Any) -> Hashable:
    attributes = (
        (name, node.attr[name].SerializeToString(deterministic=True))
        for name in sorted(node.attr)
        if name != graph_parts.COLOCATION
    )
    # A stateful random operation has a generator of its own.
    identity = node.name if "seed" in node.attr else None
    return (node.op, node.device, identity, *attributes)
