"""Makes an all-reduce of a finished trace wait for operations that the script has emitted later.

Keras updates its metrics after it has called the optimizer. They seldom depend on the update, so
they can be complete when the last gradients are sent.
"""

from collections.abc import Collection, Iterable

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, op_types, subgraphs
from tf_syncdist.tf_internals.graph_analysis.update_rules import EXCHANGE_NAME

_MOVABLE = ("Assert", "If", "PrintV2", *op_types.STATEFUL_PYTHON_CALLS)


class Followers:
    """The operations that need the result of an all-reduce, directly or not."""

    def __init__(self, all_reduce: tf.Operation) -> None:
        operations = all_reduce.graph.get_operations()
        self._all_reduce = all_reduce
        # An operation depends only on earlier ones.
        self._later = operations[operations.index(all_reduce) + 1 :]
        self._found = {all_reduce}
        for op in self._later:
            if any(tensor.op in self._found for tensor in op.inputs):
                self._found.add(op)
            elif not (self._found.isdisjoint(op.control_inputs) or _is_movable(op)):
                self._found.add(op)

    def __contains__(self, operation: tf.Operation) -> bool:
        return operation in self._found

    def put_first(self, operations: Collection[tf.Operation]) -> None:
        """Makes the all-reduce wait for some operations that are not among its followers."""
        needed = set(operations)
        for op in reversed(self._later):
            if op in needed:
                self._detach(op)
                needed.update(op.control_inputs, (tensor.op for tensor in op.inputs))
        _add_control_inputs(self._all_reduce, operations)

    def _detach(self, op: tf.Operation) -> None:
        others = [each for each in op.control_inputs if each not in self._found]
        if len(others) < len(op.control_inputs):
            getattr(op, graph_adapter.REMOVE_CONTROL_INPUTS)()
            _add_control_inputs(op, others)


def _add_control_inputs(op: tf.Operation, inputs: Iterable[tf.Operation]) -> None:
    for each in inputs:
        getattr(op, graph_adapter.ADD_CONTROL_INPUT)(each)


def _is_movable(op: tf.Operation) -> bool:
    """TensorFlow keeps such operations in the order of the program, but not after any update."""
    if op.type not in _MOVABLE or any(tensor.dtype == tf.resource for tensor in op.inputs):
        return False
    return not any(EXCHANGE_NAME in inner.name for inner in subgraphs.operations_of(op))
