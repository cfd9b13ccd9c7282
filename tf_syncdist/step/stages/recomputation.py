"""Chooses the operations that a later XLA segment repeats, instead of receiving their outputs.

Within one function, XLA fuses a chain of elementwise operations into each of its users, and keeps
only the chain's source. Between segments, it would have to keep every tensor of the chain that the
backward pass reads, such as the float32 values inside a mixed-precision normalization.
"""

from collections.abc import Collection, Iterable

import tensorflow as tf

_ELEMENTWISE = frozenset(
    "Add AddV2 BiasAdd Cast Erf Identity LeakyRelu Maximum Minimum Mul Neg RealDiv Relu Relu6 "
    "Sigmoid Square SquaredDifference StopGradient Sub Tanh".split()
)


def cheap_operations(operations: Iterable[tf.Operation], bound: Collection[str]) -> set[str]:
    """Returns the names of elementwise operations that follow from a single large tensor.

    That tensor is no larger than their output, so passing it instead never needs more memory.

    Args:
        operations: A topologically sorted graph.
        bound: The names of the operations whose outputs must stay within one segment.
    """
    sources: dict[str, tf.Tensor] = {}
    for op in operations:
        if op.type not in _ELEMENTWISE or op.control_inputs:
            continue
        (output,) = op.outputs
        if any(one.name in bound for one in (op, *(tensor.op for tensor in op.inputs))):
            continue
        large = (sources.get(t.op.name, t) for t in op.inputs if not _is_broadcast(t, output))
        match list({tensor.name: tensor for tensor in large}.values()):
            case [source] if output.dtype.is_floating and source.dtype.size <= output.dtype.size:
                sources[op.name] = source
    return set(sources)


def _is_broadcast(tensor: tf.Tensor, output: tf.Tensor) -> bool:
    if tensor.shape.rank is None or output.shape.rank is None:
        return False
    if tensor.shape.rank < output.shape.rank:
        return True
    return any(size == 1 != full for size, full in zip(tensor.shape, output.shape, strict=True))
