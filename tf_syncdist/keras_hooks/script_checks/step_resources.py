"""Refuses a step that changes state which no backup or state transfer can hold."""

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import subgraphs
from tf_syncdist.tf_internals.known_code.references import references_of
from tf_syncdist.tf_internals.variable_adapter import components

_TABLE_WRITES = ("LookupTableInsert", "LookupTableRemove", "LookupTableImport")
_OTHER_WRITES = ("IteratorGetNext", "QueueEnqueue", "QueueDequeue")


def unsaved_write(graph: tf.Graph, roots: Sequence[Any], is_divided: bool) -> str:
    """Describes such a change in a traced step, with its remedy; or returns "".

    Args:
        graph: The graph that is being traced.
        roots: The model and its step.
        is_divided: Whether each worker computes the step on other examples.
    """
    handles = {id(one) for one in graph.external_captures if one.dtype == tf.resource}
    if handles <= {id(copy.handle) for v in graph.variables for copy in components(v)}:
        return ""
    saved = {id(table.resource_handle) for table in references_of(*roots).tables}
    for op in subgraphs.operations_in(graph):
        if op.type.startswith(_OTHER_WRITES) and _captured(op.inputs[0]) is not None:
            return "advances an iterator or a queue. Pass that data to `fit`, as with `Dataset.zip`"
        if not op.type.startswith(_TABLE_WRITES):
            continue
        if is_divided:
            return (
                "writes a lookup table, which then differs between the workers. Remove "
                "`exact=False`, backup workers or the cutoff, or keep that state in variables"
            )
        table = _captured(op.inputs[0])
        if not saved or (table is not None and id(table) not in saved):
            return (
                "writes a lookup table that the job cannot find. Create a `MutableHashTable` "
                "before `fit`, and make it an attribute of a layer"
            )
    return ""


def _captured(tensor: tf.Tensor) -> tf.Tensor | None:
    """Returns the eager tensor behind a graph's tensor; `None` if it has none, or is unknown."""
    while tensor is not None and tf.is_symbolic_tensor(tensor):
        if tensor.op.type == "Identity":
            tensor = tensor.op.inputs[0]
        else:
            captures = getattr(tensor.graph, "captures", ())
            tensor = next((outer for outer, inner in captures if inner is tensor), None)
    return tensor
