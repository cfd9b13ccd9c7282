"""Rules for shapes, and for the arithmetic that turns them into counts of examples."""

import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import ragged
from tf_syncdist.loss_weighting.analysis.operands import Operands, as_number
from tf_syncdist.loss_weighting.analysis.plan import UNSCALED
from tf_syncdist.loss_weighting.analysis.values import (
    REPLICATED,
    Form,
    History,
    Obstacle,
    RowLayout,
    TensorValue,
    require,
    static_rank,
)
from tf_syncdist.tf_internals.graph_analysis import row_rules
from tf_syncdist.tf_internals.graph_analysis.constant_folding import folded
from tf_syncdist.tf_internals.graph_analysis.tensor_kinds import (
    INVARIANT,
    PerExample,
    Sizes,
    TensorKind,
)

# Operations that read only the shapes of their inputs, and become constants if those are static.
SHAPE_READERS = ("OnesLike", "Rank", "Shape", "ShapeN", "Size", "ZerosLike")
_REARRANGING = ("ConcatV2", "GatherV2", "Pack", "Slice", "SplitV", "StridedSlice", "Unpack")
# For operations that create or reshape tensors, the inputs that are sizes and not numbers.
_SIZE_INPUTS = {
    **dict.fromkeys("BroadcastTo Range Reshape Tile".split(), (1,)),
    **dict.fromkeys("Slice StridedSlice".split(), (1, 2)),
    **{f"UnsortedSegment{name}": (2,) for name in ("Max", "Min", "Prod", "Sum")},
    "Fill": (0,),
}


def kind_of(value: TensorValue) -> TensorKind:
    """Converts a tensor's loss analysis class to its batch dependence in `graph_analysis`."""
    if value.form is Form.ROWS:
        return PerExample(value.axis)
    return INVARIANT if value.is_count is None else Sizes(value.is_count)


def of_shape_reader(op: tf.Operation, tensor: tf.Tensor, value: TensorValue) -> TensorValue:
    """Classifies the output of an op that reads only a tensor's shape, such as `tf.shape`."""
    if value.form is not Form.ROWS or op.type == "Rank":
        return TensorValue(history=History(value.history.doubt), is_zero=op.type == "ZerosLike")
    like = TensorValue(history=History(value.history.doubt), layout=value.layout)
    if op.type in ("OnesLike", "ZerosLike"):
        is_zero = op.type == "ZerosLike"
        return like.but(form=Form.ROWS, axis=value.axis, is_uniform=True, is_zero=is_zero)
    is_count = True if op.type == "Size" else np.arange(static_rank(tensor)) == value.axis
    return like.but(form=Form.SIZES, is_count=np.asarray(is_count))


def of_size_arithmetic(operands: Operands) -> list[TensorValue] | None:
    """Classifies the outputs of arithmetic on shapes; returns `None` for any other operation."""
    op, values = operands.op, operands.values
    sizes = [value for value in values if value.form is Form.SIZES]
    is_plain = (v.form is Form.REPLICATED and v.factor == UNSCALED for v in values)
    if not sizes or sum(is_plain) + len(sizes) < len(values):
        return None
    masks = _count_masks(op, values)
    if masks is None:
        return None
    layouts = {value.layout for value in sizes}
    if op.type in ("Add", "AddV2"):
        layouts = {RowLayout(parts=tuple(value.layout for value in sizes))}
    require(len(layouts) == 1)
    counts = TensorValue(Form.SIZES, history=operands.history, layout=layouts.pop())
    results = []
    for output, mask in zip(op.outputs, masks, strict=True):
        if not np.any(mask):
            results.append(REPLICATED.inheriting(counts.history))
        elif output.dtype.is_floating and np.all(mask):
            results.append(as_number(counts))
        else:
            results.append(counts.but(is_count=np.asarray(mask)))
    return results


def convert_counts(operands: Operands, is_draw: bool) -> None:
    """Reclassifies batch-size inputs that an operation uses as numbers rather than as shapes."""
    op = operands.op
    size_inputs = (0,) if is_draw else _SIZE_INPUTS.get(op.type, ())
    has_positions = any(value.positions_in is not None for value in operands.values)
    for index in operands.indices(Form.SIZES):
        if index in size_inputs:
            continue
        if has_positions and operands.state.knows_positions:
            # The step locates its own rows among the gathered ones.
            operands.values[index] = TensorValue(history=operands.values[index].history)
        else:
            require(np.all(operands.values[index].is_count))
            if operands.values[index].layout.selection == "ragged":
                _require_number(operands, index)
            operands.count_as_number(index)


def _require_number(operands: Operands, index: int) -> None:
    """Raises `NoRuleApplies` unless a ragged or sparse size is used only as a count of values.

    Any other size of a ragged or sparse component stays local to the replica.
    """
    size, uses = operands.values[index], ragged.uses_as_number(operands.op)
    # Row splits and indices are in doubt: their lengths need not add up over the replicas.
    is_number = uses == {True} and size.history.doubt is None
    if True in uses and not is_number:
        operands.values[index] = size.doubted(Obstacle.MIXES_EXAMPLES, operands.op)
    require(is_number)


def _count_masks(op: tf.Operation, values: list[TensorValue]) -> list[np.ndarray | bool] | None:
    masks = [value.is_count for value in values]
    if op.type in ("Cast", "Identity") and not op.outputs[0].dtype.is_bool:
        return [np.asarray(masks[0])]
    if op.type == "Reshape" and masks[1] is None and op.outputs[0].shape.is_fully_defined():
        # TensorFlow does this to a scalar shape, as in `tf.zeros(batch_size)`.
        return [np.reshape(np.asarray(masks[0]), op.outputs[0].shape)]
    if op.type in _REARRANGING:
        kinds = row_rules.kinds_of_outputs(op, [kind_of(value) for value in values])
        require(all(kind == INVARIANT or isinstance(kind, Sizes) for kind in kinds))
        return [kind.is_batch if isinstance(kind, Sizes) else False for kind in kinds]
    if op.type == "Prod" and masks[0] is not None:
        require(masks[0].sum() == 1 and op.outputs[0].shape.num_elements() == 1)
        return [np.ones(op.outputs[0].shape, bool)]
    known = [mask for mask in masks if mask is not None]
    if op.type == "Mul" and len(known) == 1 and op.outputs[0].shape == known[0].shape:
        return [known[0]]
    if op.type in ("Add", "AddV2") and len(known) == 2 and op.outputs[0].shape.rank == 0:
        return [True]
    if op.type == "Maximum" and op.outputs[0].shape.rank == 0:
        # This is how shapes are broadcast. A batch has at least one example.
        others = [folded(t) for t, mask in zip(op.inputs, masks, strict=True) if mask is None]
        is_selected = any(value.layout.is_selected for value in values)
        return [True] if all(other == 1 and not is_selected for other in others) else None
    return None
