"""Recognizes how a step uses the sizes of ragged and sparse tensors."""

import tensorflow as tf

from tf_syncdist.tf_internals import subgraphs

_SCALAR_ARITHMETIC = "Add AddV2 Cast FloorDiv Identity Maximum Minimum Mul Sub".split()


def uses_as_number(op: tf.Operation) -> set[bool]:
    """Returns, for each use of an operation's integer input, whether it is a cast to a float.

    Any other use may set a shape or a number of segments, which must remain the replica's own.
    """
    if op.type not in _SCALAR_ARITHMETIC:
        return {False}
    if op.outputs[0].dtype.is_floating:
        return {True}
    return set().union(*map(uses_as_number, op.outputs[0].consumers()))


def sizes_row_ids(op: tf.Operation) -> bool:
    """Recognizes the maximum in `value_rowids`, which only sizes a temporary tensor."""
    return op.type == "Max" and "RaggedSplitsToSegmentIds" in op.name


def reduces_sparse_rows(op: tf.Operation) -> bool:
    """Returns whether an operation may reduce a sparse tensor over its first axis."""
    if not op.type.startswith("SparseReduce"):
        return False
    _, _, dense_shape, axes = op.inputs
    rank, known = dense_shape.shape.num_elements(), tf.get_static_value(axes)
    return not rank or known is None or not (known % rank).all()


def padding_to_longest(graph: tf.Graph) -> tf.Operation | None:
    """Returns an operation that pads ragged rows to the longest one of the replica, if any."""
    operations = list(subgraphs.operations_in(graph))
    padding = {"RaggedTensorToTensor"}
    if any(op.type == "RaggedTensorToSparse" for op in operations):
        padding.add("SparseToDense")
    for op in operations:
        if op.type in padding and not op.outputs[0].shape[1:].is_fully_defined():
            return op
    return None
