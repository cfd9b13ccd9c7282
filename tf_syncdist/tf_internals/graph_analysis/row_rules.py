"""The allowlist of operations that keep the examples of a batch apart.

Each rule is given an operation and the kinds of its inputs, of which at least one is `PerExample`
or `Sizes` and none is `Unknown`. It returns the kind of the outputs. An operation without a rule is
`Unknown`, so a missing rule can cost speed but not correctness.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals.graph_analysis.constant_folding import folded, known_entries
from tf_syncdist.tf_internals.graph_analysis.tensor_kinds import (
    INVARIANT,
    UNKNOWN,
    PerExample,
    Sizes,
    TensorKind,
)

Kinds = Sequence[TensorKind]
Rule = Callable[[tf.Operation, Kinds], TensorKind | list[TensorKind]]

_RULES: dict[str, Rule] = {}


class _Unproven(Exception):
    """A rule does not apply to this use of its operation."""


def kinds_of_outputs(op: tf.Operation, kinds: Kinds) -> list[TensorKind]:
    """Returns how each output of an operation depends on the batch, given how its inputs do."""
    is_about_sizes = (
        not any(isinstance(kind, PerExample) for kind in kinds) and op.type in _SIZE_RULES
    )
    rule = (_SIZE_RULES if is_about_sizes else _RULES).get(op.type)
    try:
        found = UNKNOWN if rule is None else rule(op, kinds)
    except _Unproven:
        found = UNKNOWN
    return found if isinstance(found, list) else [found] * len(op.outputs)


def batch_axis_in(shape: TensorKind) -> int | None:
    """Returns the batch axis of a tensor that is created with a shape, if it has exactly one."""
    if isinstance(shape, Sizes) and shape.is_batch.ndim == 1 and shape.is_batch.sum() == 1:
        return int(shape.is_batch.argmax())
    return None


def is_elementwise(op: tf.Operation) -> bool:
    """Returns whether each entry of an operation's result depends on one entry of each input."""
    return _RULES.get(op.type) is _elementwise


def _rule(names: str, table: dict[str, Rule] = _RULES) -> Callable[[Rule], Rule]:
    def register(rule: Rule) -> Rule:
        table.update(dict.fromkeys(names.split(), rule))
        return rule

    return register


def _require(condition: object) -> None:
    if not condition:
        raise _Unproven


def _rank(tensor: tf.Tensor) -> int:
    _require(tensor.shape.rank is not None)
    return tensor.shape.rank


def _static(tensor: tf.Tensor) -> np.ndarray:
    value = folded(tensor)
    _require(value is not None)
    return np.asarray(value)


def _axis(kind: TensorKind) -> int:
    if not isinstance(kind, PerExample):
        raise _Unproven
    return kind.axis


def _only_input(kinds: Kinds, place: int = 0) -> int:
    """Returns the batch axis of input `place`, requiring all others not to depend on the batch."""
    _require(all(kind == INVARIANT for number, kind in enumerate(kinds) if number != place))
    return _axis(kinds[place])


def _common_axis(kinds: Kinds) -> int:
    axes = {_axis(kind) for kind in kinds}
    _require(len(axes) == 1)
    return axes.pop()


def _axes(tensor: tf.Tensor, rank: int) -> set[int]:
    return {int(axis) % rank for axis in _static(tensor).reshape(-1)}


def _is_broadcast_along(tensor: tf.Tensor, from_end: int) -> bool:
    """Returns whether all examples see the same values of a tensor that is broadcast."""
    return _rank(tensor) < from_end or tensor.shape[-from_end] == 1


@_rule(
    """Abs Acos Acosh Add AddN AddV2 Angle AsString Asin Asinh Atan Atan2 Atanh Betainc
    BitwiseAnd BitwiseOr BitwiseXor Bucketize Cast Ceil CheckNumerics ClipByValue Complex
    ComplexAbs Conj Cos Cosh DecodeCSV Digamma Div DivNoNan Elu EnsureShape Equal Erf Erfc Erfinv
    Exp Expm1 Floor FloorDiv FloorMod Greater GreaterEqual Identity Igamma Igammac Imag Inv
    Invert IsFinite IsInf IsNan LeakyRelu LeftShift Less LessEqual Lgamma Log Log1p LogicalAnd
    LogicalNot LogicalOr Maximum Minimum Mod Mul MulNoNan Ndtri Neg NotEqual OnesLike
    PlaceholderWithDefault Pow PreventGradient Real RealDiv Reciprocal RegexFullMatch
    RegexReplace Relu Relu6 RightShift Rint Round Rsqrt SelectV2 Selu Sigmoid Sign Sin Sinh
    Snapshot Softplus Softsign Sqrt Square SquaredDifference StaticRegexFullMatch
    StaticRegexReplace StopGradient StringJoin StringLength StringLower StringStrip
    StringToHashBucket StringToHashBucketFast StringToHashBucketStrong StringToNumber StringUpper
    Sub Substr Tan Tanh TruncateDiv Xdivy Xlog1py Xlogy ZerosLike"""
)
def _elementwise(op: tf.Operation, kinds: Kinds) -> TensorKind:
    pairs = list(zip(op.inputs, kinds, strict=True))
    # Broadcasting aligns the last axes.
    from_ends = {_rank(tensor) - _axis(kind) for tensor, kind in pairs if kind != INVARIANT}
    _require(len(from_ends) == 1)
    (from_end,) = from_ends
    _require(all(_is_broadcast_along(t, from_end) for t, kind in pairs if kind == INVARIANT))
    return PerExample(_rank(op.outputs[0]) - from_end)


@_rule("LookupTableFindV2")
def _lookup(op: tf.Operation, kinds: Kinds) -> TensorKind:
    return PerExample(_only_input(kinds, 1))


@_rule(
    """AdjustHue AdjustSaturation BiasAdd FFT HSVToRGB IFFT IRFFT LogSoftmax RFFT RGBToHSV Softmax
    TopKV2"""
)
def _along_last_axis(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_only_input(kinds) == 0 and _rank(op.inputs[0]) > 1)
    return PerExample()


@_rule(
    """AdjustContrastv2 AvgPool Conv2D DepthToSpace DepthwiseConv2dNative ExtractImagePatches
    MaxPool ResizeArea ResizeBicubic ResizeBilinear ResizeNearestNeighbor ScaleAndTranslate
    SpaceToDepth"""
)
def _per_image(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_only_input(kinds) == 0 and _rank(op.inputs[0]) == 4)
    return PerExample()


@_rule("AvgPool3D Conv3D MaxPool3D")
def _per_volume(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_only_input(kinds) == 0)
    return PerExample()


@_rule("SoftmaxCrossEntropyWithLogits SparseSoftmaxCrossEntropyWithLogits")
def _cross_entropy(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_common_axis(kinds) == 0)
    return PerExample()


@_rule("InTopKV2")
def _in_top_k(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_common_axis(kinds[:2]) == 0 and kinds[2] == INVARIANT)
    return PerExample()


@_rule(
    """Cholesky FFT2D IFFT2D IRFFT2D MatrixBandPart MatrixDeterminant MatrixDiagPartV3 MatrixInverse
    RFFT2D"""
)
def _per_matrix(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_only_input(kinds) == 0 and _rank(op.inputs[0]) > 2)
    return PerExample()


@_rule("ImageProjectiveTransformV2 ImageProjectiveTransformV3")
def _transform_images(op: tf.Operation, kinds: Kinds) -> TensorKind:
    is_one_transform = kinds[1] == INVARIANT and _is_broadcast_along(op.inputs[1], 2)
    _require(is_one_transform or kinds[1] == PerExample())
    _require(_only_input([kinds[0], *kinds[2:]]) == 0)
    return PerExample()


@_rule("DecodeRaw DecodePaddedRaw")
def _append_axis(op: tf.Operation, kinds: Kinds) -> TensorKind:
    return PerExample(_only_input(kinds))


@_rule("Bitcast")
def _bitcast(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(op.inputs[0].dtype.size == op.outputs[0].dtype.size)
    return PerExample(_only_input(kinds))


@_rule("OneHot")
def _one_hot(op: tf.Operation, kinds: Kinds) -> TensorKind:
    # Keras converts -1 to the number of the last axis.
    _require(op.get_attr("axis") in (-1, op.inputs[0].shape.rank))
    return PerExample(_only_input(kinds))


@_rule("ParseExampleV2")
def _parse_examples(op: tf.Operation, kinds: Kinds) -> list[TensorKind]:
    _require(_only_input(kinds) == 0 and _rank(op.inputs[0]) == 1)
    # A dense feature of variable length is padded to the longest one in the batch.
    shapes = [tf.TensorShape(shape) for shape in op.get_attr("dense_shapes")]
    dense: list[TensorKind] = [PerExample() if s.is_fully_defined() else UNKNOWN for s in shapes]
    sparse: list[TensorKind] = [UNKNOWN] * (3 * op.get_attr("num_sparse"))
    return sparse + dense + [UNKNOWN] * (len(op.outputs) - len(sparse) - len(dense))


@_rule("MatMul")
def _matmul(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_only_input(kinds) == 0 and not op.get_attr("transpose_a"))
    return PerExample()


@_rule("All Any ArgMax ArgMin Max Mean Min Prod Sum")
def _reduction(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis, reduced = _only_input(kinds), _axes(op.inputs[1], _rank(op.inputs[0]))
    _require(axis not in reduced)
    keeps_axes = _rank(op.outputs[0]) == _rank(op.inputs[0])
    return PerExample(axis if keeps_axes else axis - sum(other < axis for other in reduced))


@_rule("Cumprod Cumsum ReverseV2 Roll SplitV")
def _along_other_axes(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = _only_input(kinds)
    _require(axis not in _axes(op.inputs[-1], _rank(op.inputs[0])))
    return PerExample(axis)


@_rule("Split")
def _split(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = _only_input(kinds, 1)
    _require(axis not in _axes(op.inputs[0], _rank(op.inputs[1])))
    return PerExample(axis)


@_rule("ConcatV2")
def _concatenate(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = _common_axis(kinds[:-1])
    _require(axis not in _axes(op.inputs[-1], _rank(op.outputs[0])))
    return PerExample(axis)


@_rule("Pack")
def _stack(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = _common_axis(kinds)
    return PerExample(axis + (op.get_attr("axis") % _rank(op.outputs[0]) <= axis))


@_rule("Unpack")
def _unstack(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis, removed = _only_input(kinds), op.get_attr("axis") % _rank(op.inputs[0])
    _require(removed != axis)
    return PerExample(axis - (removed < axis))


@_rule("ExpandDims")
def _expand_dims(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis, (added,) = _only_input(kinds), _axes(op.inputs[1], _rank(op.outputs[0]))
    return PerExample(axis + (added <= axis))


@_rule("Squeeze")
def _squeeze(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = _only_input(kinds)
    # Without explicit axes, a batch of one example loses its batch axis.
    removed = {other % _rank(op.inputs[0]) for other in op.get_attr("squeeze_dims")}
    _require(removed and axis not in removed)
    return PerExample(axis - sum(other < axis for other in removed))


@_rule("Transpose")
def _transpose(op: tf.Operation, kinds: Kinds) -> TensorKind:
    order = _static(op.inputs[1]) % _rank(op.inputs[0])
    return PerExample(order.tolist().index(_only_input(kinds)))


@_rule("MirrorPad Pad PadV2")
def _pad(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = _only_input(kinds)
    _require(not _static(op.inputs[1])[axis].any())
    return PerExample(axis)


@_rule("Reshape")
def _reshape(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(kinds[0] == PerExample())
    if kinds[1] == INVARIANT:
        # With -1 as the first size, only equal row sizes show that rows are not regrouped.
        before, after = op.inputs[0].shape[1:], _static(op.inputs[1]).tolist()
        _require(after[:1] == [-1] and before.num_elements() == math.prod(after[1:]))
    else:
        _require(batch_axis_in(kinds[1]) == 0)
    return PerExample()


@_rule("Fill")
def _fill(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = batch_axis_in(kinds[0])
    return UNKNOWN if axis is None or kinds[1] != INVARIANT else PerExample(axis)


@_rule("BroadcastTo")
def _broadcast(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = batch_axis_in(kinds[1])
    if axis is None:
        return UNKNOWN
    from_end = _rank(op.outputs[0]) - axis
    if kinds[0] == INVARIANT:
        _require(_is_broadcast_along(op.inputs[0], from_end))
    else:
        _require(_rank(op.inputs[0]) - _axis(kinds[0]) == from_end)
    return PerExample(axis)


@_rule("Tile")
def _tile(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = batch_axis_in(kinds[1])
    if axis is None:
        axis = _only_input(kinds)
        multiples = known_entries(op.inputs[1])
        _require(multiples is not None and multiples[axis] == 1)
    else:
        _require(kinds[0] == INVARIANT and _rank(op.inputs[0]) and op.inputs[0].shape[axis] == 1)
    return PerExample(axis)


@_rule("GatherV2")
def _gather(op: tf.Operation, kinds: Kinds) -> TensorKind:
    (gathered,) = _axes(op.inputs[2], _rank(op.inputs[0]))
    if op.get_attr("batch_dims"):
        _require(op.get_attr("batch_dims") > 0 and _common_axis(kinds[:2]) == 0)
        return PerExample()
    if kinds[0] == INVARIANT:
        return PerExample(gathered + _only_input(kinds, 1))
    axis = _only_input(kinds)
    _require(axis < gathered)
    return PerExample(axis)


@_rule("ResourceGather")
def _gather_from_variable(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(not op.get_attr("batch_dims"))
    return PerExample(_only_input(kinds, 1))


@_rule("Slice")
def _slice(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis = _only_input(kinds[:2])
    _require(_static(op.inputs[1])[axis] == 0)
    if batch_axis_in(kinds[2]) != axis:
        _require(kinds[2] == INVARIANT and _static(op.inputs[2])[axis] == -1)
    return PerExample(axis)


def _index_of(op: tf.Operation, begin: Sequence[Any], end: Sequence[Any]) -> list[Any]:
    """Returns the Python index that a "StridedSlice" stands for."""
    index: list[Any] = []
    for place, stride in enumerate(_static(op.inputs[3])):
        masks = ("begin", "end", "ellipsis", "new_axis", "shrink_axis")
        has = {mask for mask in masks if op.get_attr(f"{mask}_mask") >> place & 1}
        if "ellipsis" in has:
            index.append(Ellipsis)
        elif "new_axis" in has:
            index.append(None)
        elif "shrink_axis" in has:
            index.append(int(begin[place]))
        else:
            start = None if "begin" in has else begin[place]
            index.append(slice(start, None if "end" in has else end[place], int(stride)))
    return index


@_rule("StridedSlice")
def _index(op: tf.Operation, kinds: Kinds) -> TensorKind:
    axis, rank = _only_input(kinds), _rank(op.inputs[0])
    # The bounds may be computed. Only whether they are given matters.
    bounds = [0] * len(_static(op.inputs[3]))
    index, everything = _index_of(op, bounds, bounds), slice(None, None, 1)
    if Ellipsis not in index:
        index.append(Ellipsis)
    place = index.index(Ellipsis)
    explicit = sum(entry is not None for entry in index) - 1
    index[place : place + 1] = [everything] * (rank - explicit)
    of_batch = [place for place, entry in enumerate(index) if entry is not None][axis]
    _require(index[of_batch] == everything)
    return PerExample(sum(not isinstance(entry, int) for entry in index[:of_batch]))


@_rule("Shape")
def _shape(op: tf.Operation, kinds: Kinds) -> TensorKind:
    return Sizes(np.arange(_rank(op.inputs[0])) == _axis(kinds[0]))


@_rule("Rank")
def _rank_of(op: tf.Operation, kinds: Kinds) -> TensorKind:
    return INVARIANT


# Operations that take shapes apart and put them together. They are applied to the masks.
_SIZE_RULES: dict[str, Rule] = {}


def _mask(tensor: tf.Tensor, kind: TensorKind) -> np.ndarray:
    if isinstance(kind, Sizes):
        return kind.is_batch
    _require(kind == INVARIANT and tensor.shape.is_fully_defined())
    return np.zeros(tensor.shape, bool)


def _sizes(mask: Any) -> TensorKind:
    return Sizes(np.asarray(mask)) if np.any(mask) else INVARIANT


@_rule("Cast Identity", _SIZE_RULES)
def _same_sizes(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(op.outputs[0].dtype in (tf.int32, tf.int64))
    return kinds[0]


@_rule("StridedSlice", _SIZE_RULES)
def _index_sizes(op: tf.Operation, kinds: Kinds) -> TensorKind:
    index = _index_of(op, _static(op.inputs[1]).tolist(), _static(op.inputs[2]).tolist())
    return _sizes(_mask(op.inputs[0], kinds[0])[tuple(index)])


@_rule("Slice", _SIZE_RULES)
def _slice_sizes(op: tf.Operation, kinds: Kinds) -> TensorKind:
    _require(_rank(op.inputs[0]) == 1)
    (begin,), (size,) = _static(op.inputs[1]), _static(op.inputs[2])
    return _sizes(_mask(op.inputs[0], kinds[0])[begin : None if size < 0 else begin + size])


@_rule("GatherV2", _SIZE_RULES)
def _gather_sizes(op: tf.Operation, kinds: Kinds) -> TensorKind:
    mask, indices = _mask(op.inputs[0], kinds[0]), _static(op.inputs[1])
    return _sizes(np.take(mask, indices, int(_static(op.inputs[2]))))


@_rule("Pack", _SIZE_RULES)
def _stack_sizes(op: tf.Operation, kinds: Kinds) -> TensorKind:
    return _sizes(np.stack(list(map(_mask, op.inputs, kinds)), op.get_attr("axis")))


@_rule("ConcatV2", _SIZE_RULES)
def _concatenate_sizes(op: tf.Operation, kinds: Kinds) -> TensorKind:
    masks = list(map(_mask, op.inputs[:-1], kinds))
    return _sizes(np.concatenate(masks, int(_static(op.inputs[-1]))))


@_rule("SplitV", _SIZE_RULES)
def _split_sizes(op: tf.Operation, kinds: Kinds) -> list[TensorKind]:
    _require(all(_rank(part) == 1 and part.shape.is_fully_defined() for part in op.outputs))
    ends = np.cumsum([part.shape[0] for part in op.outputs])
    return [_sizes(part) for part in np.split(_mask(op.inputs[0], kinds[0]), ends[:-1])]


@_rule("Unpack", _SIZE_RULES)
def _unstack_sizes(op: tf.Operation, kinds: Kinds) -> list[TensorKind]:
    mask = np.moveaxis(_mask(op.inputs[0], kinds[0]), op.get_attr("axis"), 0)
    return [_sizes(entry) for entry in mask]
