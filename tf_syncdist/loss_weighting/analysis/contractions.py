"""The rule for matrix products and `einsum`, which keep the batch axis or sum over it."""

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.values import (
    Form,
    Obstacle,
    TensorValue,
    require,
    static_rank,
)

CONTRACTIONS = ("BatchMatMul", "BatchMatMulV2", "BatchMatMulV3", "Einsum", "MatMul")

# A letter of the equation, or for an axis of the ellipsis its distance from the last one.
_Label = str | int


def batch_axis_after(op: tf.Operation, values: list[TensorValue]) -> int | None:
    """Returns the batch axis of a contraction's result; `None` if it sums over the examples."""
    terms, result = _equation(op).split("->")
    labels = list(map(_labels, terms.split(","), op.inputs))
    batch_labels = {
        own[value.axis] for own, value in zip(labels, values, strict=True) if value.has_rows
    }
    require(len(batch_labels) == 1, Obstacle.MIXES_EXAMPLES)
    label = batch_labels.pop()
    for tensor, own, value in zip(op.inputs, labels, values, strict=True):
        sizes = [size for size, other in zip(tensor.shape, own, strict=True) if other == label]
        require(len(sizes) == 1 if value.form is Form.ROWS else set(sizes) <= {1})
    kept = _labels(result, op.outputs[0])
    return kept.index(label) if label in kept else None


def _equation(op: tf.Operation) -> str:
    if op.type == "Einsum":
        return op.get_attr("equation").decode()
    names = ("transpose_a", "transpose_b") if op.type == "MatMul" else ("adj_x", "adj_y")
    left = "ji" if op.get_attr(names[0]) else "ij"
    right = "kj" if op.get_attr(names[1]) else "jk"
    return f"...{left},...{right}->...ik"


def _labels(term: str, tensor: tf.Tensor) -> list[_Label]:
    before, _, after = term.partition("...")
    broadcast = static_rank(tensor) - len(before) - len(after)
    return [*before, *range(broadcast - 1, -1, -1), *after]
