"""Which operations are linear in which inputs.

A linear operation commutes with the mean over the replicas and with scale factors, so both can be
left for later. Every other input has to be the value of one process.
"""

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.operands import Operands
from tf_syncdist.loss_weighting.analysis.plan import UNSCALED, ScaleFactor
from tf_syncdist.loss_weighting.analysis.values import Form

# For each operation, the inputs that it adds up, selects from or rearranges.
_TERMS: dict[str, slice] = {
    **dict.fromkeys("Add AddN AddV2 BiasAdd Pack Sub".split(), slice(None)),
    **dict.fromkeys("Select SelectV2".split(), slice(1, 3)),
    **dict.fromkeys("Fill Split".split(), slice(1, 2)),
    **dict.fromkeys(
        """BroadcastTo CheckNumerics Cumsum DiagPart EnsureShape ExpandDims GatherNd GatherV2
        Identity MatrixDiagPartV3 Mean Neg Pad PlaceholderWithDefault PreventGradient Reshape
        ReverseV2 Slice Snapshot SplitV Squeeze StopGradient StridedSlice Sum Tile Transpose
        Unpack""".split(),
        slice(0, 1),
    ),
    "ConcatV2": slice(0, -1),
}
PRODUCTS = "BatchMatMul BatchMatMulV2 BatchMatMulV3 Einsum MatMul Mul MulNoNan".split()
QUOTIENTS = ("DivNoNan", "RealDiv")


def linear_inputs(op: tf.Operation) -> list[int]:
    """Returns the inputs in which an operation is linear: a product in each, others in all."""
    everything = range(len(op.inputs))
    if op.type in PRODUCTS:
        return list(everything)
    if op.type in QUOTIENTS:
        return [0]
    if op.type == "Cast":
        return [0] if _keeps_fractions(op) else []
    return list(everything[_TERMS.get(op.type, slice(0))])


def prepare(operands: Operands) -> ScaleFactor:
    """Plans to all-reduce or rescale the inputs in which an op is nonlinear, where needed.

    Returns the scale factor of the op's output.

    Afterwards, the result is linear in all inputs that are still partial, and none is partial if
    another one has rows.
    """
    op, everything = operands.op, range(len(operands.values))
    linear = linear_inputs(op)
    partial = [index for index in operands.indices(Form.PARTIAL) if index in linear]
    if _needs_global_values(operands, partial):
        partial = []
    elif op.type in PRODUCTS:
        # A gradient stays partial if it can, since it is the larger factor.
        partial = sorted(partial, key=lambda i: not operands.values[i].history.gradients)[:1]
    for index in operands.indices(Form.PARTIAL):
        if index not in partial:
            operands.replicate(index)
    if op.type in PRODUCTS or op.type in QUOTIENTS:
        return _of_product(operands)
    if op.type == "Sign":
        # All factors are positive.
        return UNSCALED
    for index in everything:
        if index not in linear:
            operands.rescale(index)
    return _of_terms(operands, linear)


def _keeps_fractions(cast: tf.Operation) -> bool:
    source, result = cast.inputs[0].dtype, cast.outputs[0].dtype
    return result.is_floating or result.is_complex or (source.is_integer and result.is_integer)


def _needs_global_values(operands: Operands, partial: list[int]) -> bool:
    """Returns whether an op's per-replica partial inputs must be all-reduced before it runs."""
    if any(value.has_rows for value in operands.values):
        return True
    has_gradients = any(operands.values[index].history.gradients for index in partial)
    # The mean of independent noise would have less variance than the program asks for.
    return has_gradients and bool(operands.history.redraws)


def _of_product(operands: Operands) -> ScaleFactor:
    factor = operands.values[0].factor
    exponent = -1 if operands.op.type in QUOTIENTS else 1
    for value in operands.values[1:]:
        factor = factor.times(value.factor.power(exponent))
    return factor


def _of_terms(operands: Operands, terms: list[int]) -> ScaleFactor:
    values = [operands.values[index] for index in terms]
    factors = {value.factor for value in values if not value.is_zero}
    if len(factors) == 1:
        return factors.pop()
    for index in terms:
        operands.rescale(index)
    return UNSCALED
