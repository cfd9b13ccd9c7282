"""Classifies every tensor of a traced function by how it depends on the batch.

The kinds of the arguments are propagated through the graph, as an SPMD partitioner propagates
shardings. The batch axis is tracked from the arguments on; it is never guessed from a size. The
function must have been traced with an unknown batch size, or that size may be in its constants.
"""

from collections.abc import Sequence

import tensorflow as tf

from tf_syncdist.tf_internals import op_types, subgraphs
from tf_syncdist.tf_internals.graph_analysis import row_rules
from tf_syncdist.tf_internals.graph_analysis.tensor_kinds import (
    INVARIANT,
    RANDOM_KEY,
    UNKNOWN,
    PerExample,
    TensorKind,
)

# The arithmetic by which generators advance their states and derive keys from them.
_KEY_ARITHMETIC = """Add AddV2 Bitcast Cast FloorMod Identity Mul Pack ReadVariableOp Reshape
    StatelessRandomGetKeyCounter StridedSlice""".split()
# Stateful operations that return the same for every part of a batch.
_READS = ("Assert", *op_types.READS)


class RowAnalysis:
    """The kinds of the tensors in a graph.

    Args:
        graph: The graph of a traced function.
        input_kinds: The kinds of `graph.inputs`, which end with the captured tensors.

    Attributes:
        output_kinds: The kinds of `graph.outputs`.
        has_unproven_effects: Whether an operation with a side effect, such as an assertion, could
            behave differently for a part of the batch.
        states_batch_size: Whether the batch axis of some tensor has a static size, as after
            `set_shape`. A part of the batch would violate it.
    """

    def __init__(self, graph: tf.Graph, input_kinds: Sequence[TensorKind]) -> None:
        self.has_unproven_effects = self.states_batch_size = False
        self._kinds = {t.ref(): kind for t, kind in zip(graph.inputs, input_kinds, strict=True)}
        for op in graph.get_operations():
            if op.type != "Placeholder":
                found = self._classify(op, [self.kind_of(tensor) for tensor in op.inputs])
                self._kinds.update(zip((t.ref() for t in op.outputs), found, strict=True))
            self.states_batch_size |= any(map(self._has_static_batch_axis, op.outputs))
        self.output_kinds = [self.kind_of(tensor) for tensor in graph.outputs]

    def kind_of(self, tensor: tf.Tensor) -> TensorKind:
        """Returns how a tensor depends on the batch, such as per-example or invariant."""
        return self._kinds.get(tensor.ref(), UNKNOWN)

    def _has_static_batch_axis(self, tensor: tf.Tensor) -> bool:
        kind = self.kind_of(tensor)
        if not isinstance(kind, PerExample) or (tensor.shape.rank or 0) <= kind.axis:
            return False
        return tensor.shape[kind.axis] is not None

    def _classify(self, op: tf.Operation, kinds: list[TensorKind]) -> list[TensorKind]:
        if op.type in op_types.CALLS:
            return self._of_branches(op, kinds)
        if op.type in op_types.CONDITIONS and kinds[0] == INVARIANT:
            return self._of_branches(op, kinds[1:])
        if op.type == "IdentityN":
            return kinds
        if op.type in op_types.DRAWS:
            return [_of_draw(op, kinds)]
        if kinds[:1] == [RANDOM_KEY] and op.type in op_types.GENERATOR_UPDATES:
            return [RANDOM_KEY] * len(op.outputs)
        found = _of_other_operation(op, kinds)
        has_effects = any(inner.op_def.is_stateful for inner in subgraphs.operations_of(op))
        if has_effects and (op.type not in _READS or UNKNOWN in kinds):
            self.has_unproven_effects = True
            return [UNKNOWN] * len(op.outputs)
        return found

    def _of_branches(self, op: tf.Operation, kinds: list[TensorKind]) -> list[TensorKind]:
        """Classifies a call's or conditional's outputs by the batch dependence of all branches."""
        branches = [RowAnalysis(graph, kinds) for graph in subgraphs.called_by(op)]
        self.has_unproven_effects |= any(branch.has_unproven_effects for branch in branches)
        self.states_batch_size |= any(branch.states_batch_size for branch in branches)
        return [
            first if all(other == first for other in others) else UNKNOWN
            for first, *others in zip(*(branch.output_kinds for branch in branches), strict=True)
        ]


def _of_draw(op: tf.Operation, kinds: list[TensorKind]) -> TensorKind:
    """Classifies a random op: `PerExample` if each example gets its own numbers, else unknown.

    A number that is drawn once for the batch is unknown, because each part would draw another. So
    are numbers from a key that no generator advances: they depend on the position in the batch.
    """
    axis = row_rules.batch_axis_in(kinds[0])
    has_fresh_numbers = op.type in op_types.STATEFUL_DRAWS or RANDOM_KEY in kinds[1:3]
    has_fixed_bounds = all(kind in (INVARIANT, RANDOM_KEY) for kind in kinds[1:])
    return (
        PerExample(axis) if axis is not None and has_fresh_numbers and has_fixed_bounds else UNKNOWN
    )


def _of_other_operation(op: tf.Operation, kinds: list[TensorKind]) -> list[TensorKind]:
    if RANDOM_KEY in kinds:
        is_key = op.type in _KEY_ARITHMETIC and all(k in (INVARIANT, RANDOM_KEY) for k in kinds)
        return [RANDOM_KEY if is_key else UNKNOWN] * len(op.outputs)
    if UNKNOWN in kinds:
        return [UNKNOWN] * len(op.outputs)
    if all(kind == INVARIANT for kind in kinds):
        return [INVARIANT] * len(op.outputs)
    return row_rules.kinds_of_outputs(op, kinds)
