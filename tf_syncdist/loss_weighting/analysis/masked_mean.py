"""Proves that a loss is a masked mean, whose gradient needs no all-reduce of its denominator.

Let each replica's loss be `A / D + R`, where `A` and `D` are sums over its examples, no gradient
flows through `D`, and `R` does not depend on examples. For any set of replicas, the mean of their
gradients weighted by `D` is then the gradient of one process on their examples. The aggregator
computes that mean for whichever workers a cutoff accepts.
"""

import enum
from collections.abc import Callable, Collection, Iterable

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import linearity, size_rules
from tf_syncdist.loss_weighting.analysis.plan import SUMMED, Treatment
from tf_syncdist.loss_weighting.analysis.step_trace import StepTrace
from tf_syncdist.loss_weighting.analysis.values import Form, TensorValue
from tf_syncdist.tf_internals import graph_parts, subgraphs

ValueOf = Callable[[tf.Tensor], TensorValue]

# The entries of their result have the same sum as those of their first input.
_KEEP_TOTAL = ("Cast", "EnsureShape", "ExpandDims", "Identity", "Reshape", "Squeeze", "Sum")


class _Shape(enum.Enum):
    """How a tensor depends on the denominator `D`."""

    # `A / D`
    QUOTIENT = enum.auto()
    # `A / D + R`
    WITH_OFFSET = enum.auto()


def find_divisions(trace: StepTrace, value_of: ValueOf) -> list[tf.Operation]:
    """Returns the operations that divide the loss by the sum of one mask, or of sample weights.

    The result is empty if the loss has several denominators, or if the rest of the step rules out
    weighting its gradients.
    """
    if not _has_plain_updates(trace) or _has_unknown_gradient(trace):
        return []
    ((loss, _),) = trace.targets.values()
    divisions = [
        tensor.op
        for tensor in graph_parts.sources([loss])
        if tensor.op.type in linearity.QUOTIENTS and _is_count(tensor.op.inputs[1], value_of)
    ]
    masks = {id(mask): mask for mask in (_summands(op.inputs[1])[-1] for op in divisions)}
    if len(masks) != 1 or any(id(op) not in trace.positions for op in divisions):
        return []
    (mask,) = masks.values()
    return [] if _may_have_gradient(mask, trace) else divisions


class MaskedMeans:
    """Finds the tensors that are masked means, plus terms that do not depend on examples.

    Args:
        trace: The step.
        value_of: The result of an analysis in which the `divisions` keep their local denominators.
        divisions: The result of `find_divisions`.
    """

    def __init__(
        self, trace: StepTrace, value_of: ValueOf, divisions: Collection[tf.Operation]
    ) -> None:
        self._value_of, self._divisions = value_of, set(map(id, divisions))
        # The `id`s of the tensors that are zero if the whole mask is. A replica without unmasked
        # entries gets no weight, so its numerator must not contribute to the gradient either.
        self._masked = {id(tensor) for op in divisions for tensor in _summands(op.inputs[1])}
        self._shapes: dict[int, _Shape | None] = {}
        for op in trace.graph.get_operations():
            if self._keeps_mask(op):
                self._masked.update(map(id, op.outputs))
            if any(map(self.is_divided, op.outputs)):
                self._shapes.update(dict.fromkeys(map(id, op.outputs), self._shape_of(op)))

    def is_divided(self, tensor: tf.Tensor) -> bool:
        """Returns whether a tensor is computed from the result of one of the divisions."""
        edits = self._value_of(tensor).history.edits
        return any(edit.treatment is Treatment.WEIGHT for edit in edits)

    def is_mean(self, tensor: tf.Tensor) -> bool:
        """Returns whether the replicas' values, weighted by their denominators, average exactly."""
        value, shape = self._value_of(tensor), self._shapes.get(id(tensor))
        # A rescaling uses the replica's share of its batch, not of the accepted examples.
        is_local = all(edit.treatment is Treatment.WEIGHT for edit in value.history.edits)
        is_proven = is_local and value.history.doubt is None and not any(value.factor)
        is_masked = shape is _Shape.WITH_OFFSET or (shape is not None and self._is_masked(tensor))
        return is_proven and is_masked and value.form is Form.PARTIAL

    def reads_examples(self, gradients: Iterable[tf.Tensor]) -> bool:
        """Returns whether gradients depend on examples in another way than through the tape."""
        sources = graph_parts.sources(gradients)
        return any(self._value_of(t).has_rows or self.is_divided(t) for t in sources)

    def _is_masked(self, tensor: tf.Tensor) -> bool:
        return id(tensor) in self._masked or self._value_of(tensor).is_zero

    def _keeps_mask(self, op: tf.Operation) -> bool:
        masked = [self._is_masked(tensor) for tensor in op.inputs]
        if op.type in (*linearity.PRODUCTS, "LogicalAnd"):
            return any(masked)
        if op.type in ("Select", "SelectV2"):
            return (masked[0] or masked[1]) and masked[2]
        linear = [0] if op.type == "Cast" else linearity.linear_inputs(op)
        return bool(linear) and all(masked[index] for index in linear)

    def _shape_of(self, op: tf.Operation) -> _Shape | None:
        """Returns how the result of an operation depends on the denominator; `None` if unknown."""
        divided = [index for index, tensor in enumerate(op.inputs) if self.is_divided(tensor)]
        if id(op) in self._divisions:
            return None if divided else _Shape.QUOTIENT
        linear = linearity.linear_inputs(op)
        shapes = [self._shapes.get(id(op.inputs[index])) for index in divided]
        if not shapes or None in shapes or not set(divided).issubset(linear):
            return None
        has_offset = _Shape.WITH_OFFSET in shapes
        if op.type in linearity.PRODUCTS:
            if len(divided) > 1:
                return None
        else:
            terms = (op.inputs[index] for index in linear if index not in divided)
            has_offset |= not all(self._value_of(term).is_zero for term in terms)
        if not has_offset:
            return _Shape.QUOTIENT
        for index, tensor in enumerate(op.inputs):
            if index not in divided and self._value_of(tensor).form is not Form.REPLICATED:
                return None
            if self._shapes.get(id(tensor)) is _Shape.QUOTIENT and not self._is_masked(tensor):
                return None
        has_rows = any(self._value_of(tensor).has_rows for tensor in op.outputs)
        return None if has_rows else _Shape.WITH_OFFSET


def _has_plain_updates(trace: StepTrace) -> bool:
    """Returns whether the step differentiates one loss, and passes the gradients to optimizers."""
    if len(trace.targets) != 1 or not trace.updates:
        return False
    ((position, (_, output_gradient)),) = trace.targets.items()
    is_conditional = any(each.branches for each in (position, *trace.updates))
    communicates = trace.all_reduces or trace.knows_positions
    # A product with the denominator could overflow float16.
    gradients = (g for given in trace.updates.values() for g in given if g is not None)
    is_narrow = any(gradient.dtype == tf.float16 for gradient in gradients)
    is_plain = not (is_conditional or communicates or is_narrow or trace.accumulates)
    return is_plain and output_gradient is None


def _has_unknown_gradient(trace: StepTrace) -> bool:
    """Returns whether a custom gradient may be nonlinear, and so need the global denominator."""

    def is_of_silu(op: tf.Operation) -> bool:
        frames = op.traceback or ()
        return any(f.name == "swish" and f.filename.endswith("nn_impl.py") for f in frames)

    analyzed = (op for op in subgraphs.operations_in(trace.graph) if id(op) in trace.positions)
    return any(op.type == "IdentityN" and not is_of_silu(op) for op in analyzed)


def _is_count(tensor: tf.Tensor, value_of: ValueOf) -> bool:
    """Returns whether a tensor is a scalar sum over the examples."""
    value = value_of(tensor)
    is_sum = value.form is Form.PARTIAL and value.factor == SUMMED and value.history.doubt is None
    return is_sum and tensor.shape.rank == 0 and tensor.dtype != tf.float16


def _summands(total: tf.Tensor) -> list[tf.Tensor]:
    """Returns a sum and the earlier tensors with the same total, of which the mask is the last."""
    chain = [total]
    while (op := chain[-1].op).type in _KEEP_TOTAL:
        source = op.inputs[0]
        is_from_bool = source.dtype.is_bool
        if not (is_from_bool or linearity.linear_inputs(op)):
            break
        chain.append(source)
    return chain


def _may_have_gradient(mask: tf.Tensor, trace: StepTrace) -> bool:
    def is_differentiable(tensor: tf.Tensor) -> bool:
        is_discrete = tensor.dtype.is_bool or tensor.dtype.is_integer
        return not (is_discrete or tensor.op.type in (*size_rules.SHAPE_READERS, "StopGradient"))

    # Variables, and the outputs of layers that were not traced, are placeholders.
    batch = set(map(id, trace.batch))
    sources = graph_parts.sources([mask], is_differentiable)
    return any(t.op.type == "Placeholder" and id(t) not in batch for t in sources)
