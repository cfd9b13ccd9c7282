"""Classifies the results of one operation that calls no function."""

from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import example_rules, linearity, ragged, size_rules
from tf_syncdist.loss_weighting.analysis.operands import Operands
from tf_syncdist.loss_weighting.analysis.plan import UNSCALED
from tf_syncdist.loss_weighting.analysis.values import (
    Form,
    History,
    NoRuleApplies,
    Obstacle,
    TensorValue,
    require,
)
from tf_syncdist.tf_internals import op_types
from tf_syncdist.tf_internals.graph_analysis import row_rules

# Returns the axes of a tensor whose sizes may depend on the batch size.
VaryingAxes = Callable[[tf.Tensor], list[int]]


def classify(operands: Operands, varying_axes: VaryingAxes) -> list[TensorValue]:
    """Classifies how an op's outputs relate to their single-process values, or guesses it."""
    try:
        return _by_rules(operands)
    except NoRuleApplies as error:
        return guess(operands, error.obstacle, varying_axes)


def guess(operands: Operands, obstacle: Obstacle, varying_axes: VaryingAxes) -> list[TensorValue]:
    """Guesses for an op that no rule covers: batched outputs are per-example, others replicated.

    The outputs are marked as unproven.
    """
    op, history = operands.op, operands.history
    if history.doubt is not None and not _has_ragged_features(operands):
        # The inputs were guessed, so this operation is not known to be at fault.
        obstacle = Obstacle.UNKNOWN_OPERATION
    if obstacle is Obstacle.UNKNOWN_OPERATION and _loses_correction(operands):
        obstacle = Obstacle.NEEDS_RESCALING
    rows = next((value for value in operands.values if value.form is Form.ROWS), None)
    results = []
    for output in op.outputs:
        axes = varying_axes(output)
        if axes or (rows is not None and output.shape.rank is None):
            value = TensorValue(Form.ROWS, axis=axes[0] if axes else 0)
            value = value if rows is None else value.but(layout=rows.layout)
        else:
            value = TensorValue()
        results.append(value.inheriting(history).doubted(obstacle, op))
    return results


def _loses_correction(operands: Operands) -> bool:
    """Returns whether an input is proven to need a correction, which a guess would forget."""
    return any(
        tensor.dtype.is_floating
        and value.history.doubt is None
        and not value.is_zero
        and (value.factor != UNSCALED or value.form is Form.PARTIAL)
        for tensor, value in zip(operands.op.inputs, operands.values, strict=True)
    )


def _has_ragged_features(operands: Operands) -> bool:
    """Returns whether an operation computes with ragged values or with their pooled rows."""
    op = operands.op
    selections = {value.layout.selection for value in operands.values if value.form is Form.ROWS}
    # TensorFlow itself rearranges ragged values with gathers and reshapes.
    is_arithmetic = op.type not in ("GatherV2", "Reshape")
    is_float = any(output.dtype.is_floating for output in op.outputs)
    # Pooled rows keep the ragged layout, but match the rows of dense features.
    joins_dense = len(selections) > 1 and (row_rules.is_elementwise(op) or op.type == "ConcatV2")
    return "ragged" in selections and is_arithmetic and is_float and not joins_dense


def _by_rules(operands: Operands) -> list[TensorValue]:
    op = operands.op
    if op.type == "Const":
        return [_of_constant(op)]
    if op.type == "IdentityN":
        return operands.values
    require(not (ragged.sizes_row_ids(op) and operands.values[0].has_rows))
    if op.type in size_rules.SHAPE_READERS:
        pairs = zip(op.inputs, operands.values, strict=True)
        return [size_rules.of_shape_reader(op, *pair) for pair in pairs]
    if (sizes := size_rules.of_size_arithmetic(operands)) is not None:
        return sizes
    size_rules.convert_counts(operands, is_draw=op.type in op_types.DRAWS)
    operands.note_draws()
    if op.type in op_types.DRAWS:
        return [_of_draw(operands)]
    factor = linearity.prepare(operands)
    if any(value.has_rows for value in operands.values):
        results = example_rules.of_rows(operands)
    else:
        is_partial = bool(operands.indices(Form.PARTIAL))
        results = [TensorValue(Form.PARTIAL if is_partial else Form.REPLICATED)] * len(op.outputs)
    history = operands.history
    is_zero = _keeps_zero(operands)
    is_local = op.op_def.is_stateful and op.type not in op_types.READS
    is_local |= (
        op.type in op_types.PYTHON_CALLS or op_types.is_random(op.type) and history.is_random_key
    )
    if is_local and op.type != "StatelessRandomGetKeyCounter":
        results = [result.inheriting(History(is_local=True)) for result in results]
    return [
        result.but(factor=result.factor.times(factor), is_zero=is_zero).inheriting(history)
        for result in results
    ]


def _of_constant(op: tf.Operation) -> TensorValue:
    (output,) = op.outputs
    is_number = output.dtype.is_floating or output.dtype.is_integer
    is_small = output.shape.num_elements() == 1
    return TensorValue(is_zero=is_number and is_small and not np.any(tf.get_static_value(output)))


def _keeps_zero(operands: Operands) -> bool:
    source = {"BroadcastTo": 0, "Cast": 0, "EnsureShape": 0, "Fill": 1, "Identity": 0}.get(
        operands.op.type
    )
    return source is not None and operands.values[source].is_zero


def _of_draw(operands: Operands) -> TensorValue:
    """Classifies a random draw, which has to match a single process only in distribution."""
    op, (shape, *others) = operands.op, operands.values
    require(all(v.form is Form.REPLICATED and v.factor == UNSCALED for v in others))
    history = operands.history
    inherited = History(history.doubt, history.edits)
    if shape.form is Form.SIZES:
        axis = row_rules.batch_axis_in(size_rules.kind_of(shape))
        require(axis is not None, Obstacle.MIXES_EXAMPLES)
        rows = TensorValue(Form.ROWS, axis=axis or 0, layout=shape.layout, is_uniform=True)
        return rows.inheriting(inherited)
    require(shape.form is Form.REPLICATED and shape.factor == UNSCALED)
    if not (op.op_def.is_stateful or history.is_random_key):
        return TensorValue(history=history)
    distribution = op_types.DRAWS[op.type]
    drawn = TensorValue(history=History(is_local=not distribution), distribution=distribution)
    return drawn.inheriting(inherited)
