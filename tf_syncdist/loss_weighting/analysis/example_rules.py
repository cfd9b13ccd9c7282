"""Rules for operations that read the rows of a batch.

`graph_analysis/row_rules.py` lists the operations that keep one row per example. The rules here add
those that losses need: reductions over the batch, and operations that flatten, concatenate or
select rows. They return results without a history, and with a factor relative to the inputs'.
"""

import math
from collections.abc import Callable, Hashable

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import contractions, ragged
from tf_syncdist.loss_weighting.analysis.operands import Operands
from tf_syncdist.loss_weighting.analysis.plan import SUMMED, UNSCALED, Treatment
from tf_syncdist.loss_weighting.analysis.size_rules import kind_of
from tf_syncdist.loss_weighting.analysis.values import (
    Form,
    NoRuleApplies,
    Obstacle,
    RowLayout,
    TensorValue,
    require,
    static_rank,
    static_value,
)
from tf_syncdist.tf_internals.graph_analysis import row_rules
from tf_syncdist.tf_internals.graph_analysis.constant_folding import folded, known_entries
from tf_syncdist.tf_internals.graph_analysis.tensor_kinds import PerExample

# A rule returns `None` to leave an operation to `graph_analysis`.
_Rule = Callable[[Operands], TensorValue | None]
_RULES: dict[str, _Rule] = {}

_SUM = TensorValue(Form.PARTIAL, SUMMED)
# If no rule proves these operations row-wise, they work along the batch axis.
_ALONG_AN_AXIS = """ArgMax ArgMin Cumprod Cumsum RandomShuffle ReverseV2 Roll Unique UniqueV2
    UniqueWithCounts""".split()
_ALONG_LAST_AXIS = ("LogSoftmax", "Softmax", "TopKV2")
# Row numbers pass through these operations, from their first input.
_CARRY_POSITIONS = "Cast ConcatV2 ExpandDims Identity Pack Reshape Squeeze Transpose".split()


def of_rows(operands: Operands) -> list[TensorValue]:
    """Classifies the outputs of an operation that reads per-example data or the batch size.

    Raises:
        NoRuleApplies: If nothing is proven about the operation.
    """
    op = operands.op
    found = _RULES[op.type](operands) if op.type in _RULES else None
    results = _row_wise(operands) if found is None else [found] * len(op.outputs)
    if op.type in ("GatherNd", "GatherV2") and found is not None:
        return results
    numbered = [i for i, value in enumerate(operands.values) if value.positions_in is not None]
    if numbered == [0] and op.type in _CARRY_POSITIONS:
        return [result.but(positions_in=operands.values[0].positions_in) for result in results]
    # Integers may be indices into the replica's own rows. Floats are data, and changing an example
    # would not reveal them to the experiment that settles unknown operations.
    is_data = any(op.inputs[index].dtype.is_floating for index in numbered)
    obstacle = Obstacle.USES_ROW_NUMBERS if is_data else Obstacle.UNKNOWN_OPERATION
    require(not numbered or operands.state.knows_positions, obstacle)
    return results


def _rule(*names: str) -> Callable[[_Rule], _Rule]:
    def register(rule: _Rule) -> _Rule:
        _RULES.update(dict.fromkeys(names, rule))
        return rule

    return register


def _common_rows(operands: Operands) -> TensorValue:
    """Returns the per-example layout of an op's inputs, which must cover the same examples."""
    given = [value for value in operands.values if value.has_rows]
    ordered = [value for value in given if value.form is Form.ROWS and not value.is_uniform]
    require(len({value.layout for value in ordered}) < 2, Obstacle.MIXES_EXAMPLES)
    first = (ordered or given)[0]
    return TensorValue(
        Form.ROWS, layout=first.layout, repeats=first.repeats, is_uniform=not ordered
    )


def _row_wise(operands: Operands) -> list[TensorValue]:
    op = operands.op
    kinds = row_rules.kinds_of_outputs(op, [kind_of(value) for value in operands.values])
    axes = [kind.axis for kind in kinds if isinstance(kind, PerExample)]
    if len(axes) < len(kinds):
        raise NoRuleApplies(_obstacle(operands))
    rows = _common_rows(operands)
    return [rows.but(axis=axis) for axis in axes]


def _obstacle(operands: Operands) -> Obstacle:
    """Returns why no per-example rule fits an op: it visibly mixes examples, or it is unknown."""
    op, rows = operands.op, operands.indices(Form.ROWS)
    if any(op.inputs[index].shape.rank is None for index in rows):
        return Obstacle.UNKNOWN_OPERATION
    mixes = op.type in _ALONG_AN_AXIS or ragged.reduces_sparse_rows(op)
    if op.type == "GatherV2":
        mixes = 0 in rows and _reads_batch_axis(operands, 2)
    elif op.type in _ALONG_LAST_AXIS:
        mixes = 0 in rows and operands.values[0].axis == op.inputs[0].shape.rank - 1
    elif row_rules.is_elementwise(op):
        mixes = len({op.inputs[i].shape.rank - operands.values[i].axis for i in rows}) > 1
    return Obstacle.MIXES_EXAMPLES if mixes else Obstacle.UNKNOWN_OPERATION


def _reads_batch_axis(operands: Operands, axes_input: int, rows_input: int = 0) -> bool:
    """Returns whether the axes in one input include the batch axis of another."""
    op, rows = operands.op, operands.values[rows_input]
    axes = static_value(op.inputs[axes_input]).reshape(-1) % static_rank(op.inputs[rows_input])
    return rows.form is Form.ROWS and rows.axis in axes


def _reduces_batch(operands: Operands) -> bool:
    op = operands.op
    is_total = op.outputs[0].shape.rank == 0 or _is_all_axes(op.inputs[1], op.inputs[0])
    return is_total or _reads_batch_axis(operands, 1)


def _is_all_axes(axes: tf.Tensor, tensor: tf.Tensor) -> bool:
    """Recognizes `range(0, rank(tensor))`, which a reduction uses if the rank is unknown."""
    if axes.op.type != "Range":
        return False
    start, limit, _ = axes.op.inputs
    is_rank = limit.op.type == "Rank" and limit.op.inputs[0] is tensor
    return is_rank and tf.get_static_value(start) == 0


# Reductions over the batch.


@_rule("Sum")
def _sum(operands: Operands) -> TensorValue | None:
    return _SUM if _reduces_batch(operands) else None


@_rule("L2Loss")
def _sum_of_squares(operands: Operands) -> TensorValue:
    return _SUM


@_rule("UnsortedSegmentSum")
def _sums_by_group(operands: Operands) -> TensorValue | None:
    rows, groups, count = operands.values
    # TensorFlow also pools ragged values in this way, with one group for each example.
    are_examples = all(
        value.form is Form.ROWS and value.axis == 0 and value.layout == RowLayout()
        for value in (rows, groups)
    )
    has_common_groups = count.form is Form.REPLICATED and count.factor == UNSCALED
    is_proven = operands.history.doubt is None and groups.positions_in is None
    return _SUM if are_examples and has_common_groups and is_proven else None


@_rule("Mean")
def _mean(operands: Operands) -> TensorValue | None:
    if not _reduces_batch(operands):
        return None
    rows = operands.values[0]
    if not rows.layout.is_selected:
        return TensorValue(Form.PARTIAL)
    # The edit removes the factor of the rows.
    is_exact = operands.all_reduce(0, Treatment.GLOBAL_MEAN)
    factor = (SUMMED if is_exact else UNSCALED).times(rows.factor.power(-1))
    return TensorValue(Form.PARTIAL, factor)


@_rule("All", "Any", "Max", "Min", "Prod")
def _extreme(operands: Operands) -> TensorValue | None:
    if not _reduces_batch(operands):
        return None
    operands.all_reduce(0, Treatment.GATHER_RESULTS)
    return TensorValue()


@_rule(*contractions.CONTRACTIONS)
def _contraction(operands: Operands) -> TensorValue:
    rows = _common_rows(operands)
    axis = contractions.batch_axis_after(operands.op, operands.values)
    return _SUM if axis is None else rows.but(axis=axis)


# Operations that change the number of rows.


@_rule("Reshape")
def _reshape(operands: Operands) -> TensorValue:
    op, (rows, sizes) = operands.op, operands.values
    require(rows.form is Form.ROWS)
    source, result = op.inputs[0].shape, op.outputs[0].shape
    require(source.rank is not None and result.rank is not None)
    axis = row_rules.batch_axis_in(kind_of(sizes))
    if sizes.form is not Form.SIZES:
        target = known_entries(op.inputs[1]) or []
        require(-1 in target)
        axis = target.index(-1)
    require(axis is not None)
    leading, new_leading = source[: rows.axis].num_elements(), _entries_before(op, axis)
    require(leading is not None and new_leading is not None)
    # `[batch, n]` to `[groups, -1, n]` groups the examples by their place in the batch. If the
    # rows were concatenated or tiled before, the groups may instead be copies of the batch.
    regroups = rows.axis == 0 and rows.layout == RowLayout() and not rows.is_uniform
    obstacle = Obstacle.MIXES_EXAMPLES if regroups else Obstacle.UNKNOWN_OPERATION
    require(leading == new_leading, obstacle)
    per_example = rows.repeats * math.prod(size or 1 for size in source[rows.axis + 1 :])
    per_row = math.prod(size or 1 for size in result[axis:][1:])
    # With -1, a row that does not divide an example would span several of them.
    is_certain = source[rows.axis + 1 :].is_fully_defined()
    obstacle = Obstacle.MIXES_EXAMPLES if is_certain else Obstacle.UNKNOWN_OPERATION
    require(sizes.form is Form.SIZES or per_example % per_row == 0, obstacle)
    return _common_rows(operands).but(axis=axis, repeats=max(per_example // per_row, 1))


def _entries_before(reshape: tf.Operation, axis: int | None) -> int | None:
    """Returns the product of the sizes of a reshaped tensor's axes before `axis`, if known."""
    product = reshape.outputs[0].shape[:axis].num_elements()
    if product is not None:
        return product
    # Shape inference folds fewer operations than `known_entries` does.
    sizes = known_entries(reshape.inputs[1]) or [None]
    return tf.TensorShape([None if size == -1 else size for size in sizes[:axis]]).num_elements()


@_rule("Squeeze")
def _squeeze(operands: Operands) -> TensorValue | None:
    op, axis = operands.op, operands.values[0].axis
    if op.get_attr("squeeze_dims"):
        return None
    require(axis == 0 or op.inputs[0].shape[:axis].is_fully_defined())
    removed = list(op.inputs[0].shape[:axis]).count(1) if axis else 0
    return _common_rows(operands).but(axis=axis - removed)


@_rule("ConcatV2")
def _concatenate(operands: Operands) -> TensorValue | None:
    parts = operands.values[:-1]
    require(all(part.form is Form.ROWS for part in parts))
    if len(parts) == 1 or not _reads_batch_axis(operands, len(parts)):
        return None
    require(len({part.axis for part in parts}) == 1)
    layout = RowLayout(parts=tuple(part.layout for part in parts))
    repeats = math.gcd(*(part.repeats for part in parts))
    return TensorValue(Form.ROWS, axis=parts[0].axis, layout=layout, repeats=repeats)


def _one_part(rows: TensorValue, num_parts: int) -> TensorValue:
    """Classifies one of the `num_parts` equal tensors that were concatenated into `rows`."""
    parts = rows.layout.parts
    is_split_back = len(parts) == num_parts and len(set(parts)) == 1
    require(is_split_back, Obstacle.MIXES_EXAMPLES)
    return TensorValue(Form.ROWS, axis=rows.axis, layout=parts[0], repeats=rows.repeats)


@_rule("Split")
def _split(operands: Operands) -> TensorValue | None:
    if not _reads_batch_axis(operands, 0, rows_input=1):
        return None
    return _one_part(operands.values[1], len(operands.op.outputs))


@_rule("StridedSlice")
def _slice_rows(operands: Operands) -> TensorValue | None:
    """Classifies a slice such as `x[n : 2 * n]` of concatenated batches of n examples each.

    Returns `None` if no bound of the slice is a number of examples.
    """
    op, (rows, begin, end, strides) = operands.op, operands.values
    if not any(bound.form is Form.SIZES for bound in (begin, end, strides)):
        return None
    require(rows.form is Form.ROWS and rows.axis == 0 and static_value(op.inputs[3])[0] == 1)
    masks = ("ellipsis_mask", "new_axis_mask", "shrink_axis_mask")
    require(not any(op.get_attr(mask) & 1 for mask in masks))
    parts = rows.layout.parts
    require(parts)
    require(len(set(parts)) == 1, Obstacle.MIXES_EXAMPLES)
    first = 0 if op.get_attr("begin_mask") & 1 else _parts_before(op.inputs[1], begin, parts[0])
    last = None if op.get_attr("end_mask") & 1 else _parts_before(op.inputs[2], end, parts[0])
    chosen = parts[first:last]
    require(chosen)
    layout = chosen[0] if len(chosen) == 1 else RowLayout(parts=chosen)
    return TensorValue(Form.ROWS, layout=layout, repeats=rows.repeats)


def _parts_before(bounds: tf.Tensor, value: TensorValue, part: RowLayout) -> int:
    """Returns how many parts with a layout precede the first of a slice's bounds."""
    if value.form is not Form.SIZES:
        require((known_entries(bounds) or [None])[0] == 0)
        return 0
    require(row_rules.batch_axis_in(kind_of(value)) == 0)
    added = (part,) if value.layout == part else value.layout.parts
    require(set(added) == {part})
    count = bounds.op.inputs[0] if bounds.op.type == "Pack" else bounds
    if count.op.type != "Mul":
        return len(added)
    factors = [factor for factor in map(folded, count.op.inputs) if factor is not None]
    require(len(factors) == 1 and factors[0] > 0)
    return len(added) * int(factors[0])


@_rule("Where")
def _select_rows(operands: Operands) -> TensorValue:
    mask = operands.values[0]
    require(mask.axis == 0)
    layout = RowLayout(selection=_structure(operands.op.inputs[0], depth=12))
    return TensorValue(Form.ROWS, layout=layout, positions_in=mask.layout)


def _structure(tensor: tf.Tensor, depth: int) -> Hashable:
    """Returns a key that is equal for tensors that are computed in the same way."""
    op = tensor.op
    if op.type in ("Identity", "Reshape", "Squeeze"):
        return _structure(op.inputs[0], depth)
    if not depth or op.op_def.is_stateful or op.type == "Placeholder":
        return id(tensor)
    attributes = tuple(sorted((name, str(value)) for name, value in op.node_def.attr.items()))
    inputs = tuple(_structure(given, depth - 1) for given in op.inputs)
    return op.type, tensor.value_index, attributes, inputs


@_rule("Range")
def _row_numbers(operands: Operands) -> TensorValue:
    start, _, step = operands.op.inputs
    require(static_value(start) == 0 and static_value(step) == 1)
    layout = operands.values[1].layout
    return TensorValue(Form.ROWS, layout=layout, positions_in=layout)


@_rule("GatherNd", "GatherV2")
def _gather_by_row_numbers(operands: Operands) -> TensorValue | None:
    op, (rows, indices, *_) = operands.op, operands.values
    if indices.positions_in is None:
        return None
    require(rows.form is Form.ROWS and rows.axis == 0 and indices.axis == 0)
    if op.type == "GatherV2":
        is_vector = static_rank(op.inputs[1]) == 1 and not op.get_attr("batch_dims")
        require(is_vector and _reads_batch_axis(operands, 2))
    require(rows.is_uniform or rows.layout == indices.positions_in, Obstacle.MIXES_EXAMPLES)
    return TensorValue(Form.ROWS, layout=indices.layout)


@_rule("Select")
def _select(operands: Operands) -> TensorValue:
    condition, *options = operands.values
    require(all(option.form is Form.ROWS and option.axis == 0 for option in options))
    require(condition.axis == 0 and (condition.has_rows or operands.op.inputs[0].shape.rank == 0))
    return _common_rows(operands)
