"""Classifies every tensor of a probe trace, including those in functions, conditions and loops."""

from collections.abc import Collection, Sequence

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import operations
from tf_syncdist.loss_weighting.analysis.declared import DeclarationRules
from tf_syncdist.loss_weighting.analysis.operands import AnalysisState, Operands
from tf_syncdist.loss_weighting.analysis.plan import UNSCALED, StepPosition
from tf_syncdist.loss_weighting.analysis.state_writes import StateWrites
from tf_syncdist.loss_weighting.analysis.step_trace import StepTrace
from tf_syncdist.loss_weighting.analysis.values import (
    REPLICATED,
    Form,
    History,
    NoRuleApplies,
    Obstacle,
    TensorValue,
    merged,
    require,
)
from tf_syncdist.loss_weighting.analysis.varying_constants import VaryingConstants
from tf_syncdist.tf_internals import op_types, subgraphs

# A loop variable can change its form once, from replicated to partial, and pass that on once.
_MAX_LOOP_PASSES = 3
# The other doubts in a loop may follow from a wrong guess of the batch axis, as in an RNN.
_CERTAIN_IN_LOOPS = (Obstacle.NEEDS_RESCALING, Obstacle.UNKNOWN_DERIVATIVE)


class ValuePropagation:
    """One pass of the analysis over a trace.

    Args:
        trace: The trace.
        constants: Its constants that depend on the batch size or on the number of replicas.
        writes: Classifies the operations that change state.
        state: Collects the results that belong to no tensor.
        reduced_gradients: The calls of `tape.gradient` whose results are all-reduced at once.
        is_eager: Whether the step runs without a graph, where branches can communicate.

    Attributes:
        assigned: The values that are written to variables.
    """

    def __init__(
        self,
        trace: StepTrace,
        constants: VaryingConstants,
        writes: StateWrites,
        state: AnalysisState,
        reduced_gradients: Collection[StepPosition],
        is_eager: bool,
    ) -> None:
        self.assigned: list[TensorValue] = []
        self.writes = writes
        self._trace, self._constants, self._state = trace, constants, state
        self._is_eager = is_eager
        # The `id`s of the inputs of branches that are all-reduced before any use.
        self._reduced_early: set[int] = set()
        self._values = {
            key: TensorValue(history=history) for key, history in writes.histories.items()
        }
        self._declared = DeclarationRules(
            self.value_of, constants.varying_axes, reduced_gradients, state.assumptions
        )
        self._visit(trace.graph)

    def value_of(self, tensor: tf.Tensor) -> TensorValue:
        return self._values.get(id(tensor), REPLICATED)

    def _visit(self, graph: tf.Graph, is_hidden: bool = False) -> None:
        """Classifies a graph's operations; `is_hidden` if it was traced before the analysis."""
        for op in graph.get_operations():
            position = self._trace.positions.get(id(op))
            is_visible = is_hidden or position is not None or id(op) in self._trace.backward
            if op.type == "Placeholder" or (op.inputs and not is_visible):
                # Declarations describe placeholders and the results of built-in layers.
                results = self._without_analysis(op)
            else:
                values = [self.value_of(tensor) for tensor in op.inputs]
                results = self._classify(Operands(op, values, position, self._state))
            for tensor, value in zip(op.outputs, results, strict=True):
                value = self._constants.values.get(id(tensor), value)
                for declaration in self._trace.declarations.get(id(tensor), ()):
                    value = self._declared.apply(declaration, tensor, value)
                if self._has_constant_rows(tensor, value):
                    value = value.doubted(Obstacle.CONSTANT_SIZE, op)
                self._values[id(tensor)] = value

    def _has_constant_rows(self, tensor: tf.Tensor, value: TensorValue) -> bool:
        """Returns whether the step has fixed the batch size, which then hides in its constants."""
        if value.form is not Form.ROWS or value.history.doubt or value.is_uniform:
            return False
        has_axis = (tensor.shape.rank or 0) > value.axis
        return has_axis and value.axis not in self._constants.varying_axes(tensor)

    def _without_analysis(self, op: tf.Operation) -> list[TensorValue]:
        if op.type == "Placeholder":
            return [self.value_of(op.outputs[0])]
        unknown = TensorValue(Form.ROWS).doubted(Obstacle.UNKNOWN_OPERATION, op)
        is_constant = not any(self.value_of(tensor).has_rows for tensor in op.inputs)
        return [REPLICATED if is_constant else unknown] * len(op.outputs)

    def _classify(self, operands: Operands) -> list[TensorValue]:
        op = operands.op
        try:
            if op.type in op_types.CALLS:
                (function,) = subgraphs.called_by(op)
                return self._call(function, operands.values, op.inputs)
            if op.type in op_types.CONDITIONS:
                return self._of_condition(operands)
            if op.type in op_types.LOOPS:
                return self._of_loop(operands)
        except NoRuleApplies as error:
            return operations.guess(operands, error.obstacle, self._constants.varying_axes)
        if op.inputs and op.inputs[0].dtype == tf.resource and not op.outputs:
            self._write(operands)
            return []
        for index in operands.indices(Form.PARTIAL):
            if id(op.inputs[index]) in self._reduced_early:
                operands.replicate(index)
        return operations.classify(operands, self._constants.varying_axes)

    def _write(self, operands: Operands) -> None:
        operands.note_draws()
        op_type = operands.op.type
        if op_type not in op_types.READS and "Summary" not in op_type:
            self.writes.record(operands, self.value_of)
        self.assigned += operands.values[1:]

    def _call(
        self, graph: tf.Graph, arguments: Sequence[TensorValue], given: Sequence[tf.Tensor] = ()
    ) -> list[TensorValue]:
        """Classifies the tensors of a called function; returns the classes of its outputs.

        `given` are its fixed arguments, if any.
        """
        self._values.update(zip(map(id, graph.inputs), arguments, strict=True))
        outer = self._state.outer_tensors
        pairs = list(zip(graph.inputs, given, strict=False))
        self._reduced_early |= {id(inner) for inner, t in pairs if id(t) in self._reduced_early}
        if not self._is_eager:
            self._state.outer_tensors = {id(i) for i, t in pairs if outer is None or id(t) in outer}
        # A concrete function, such as that of a SavedModel, was traced before the probe.
        is_traced_now = any(id(op) in self._trace.positions for op in graph.get_operations())
        self._visit(graph, is_hidden=not is_traced_now)
        self._state.outer_tensors = outer
        return [self.value_of(tensor) for tensor in graph.outputs]

    def _of_condition(self, operands: Operands) -> list[TensorValue]:
        require(operands.values[0].form is Form.REPLICATED)
        branches = subgraphs.called_by(operands.op)
        arguments, given = operands.values[1:], operands.op.inputs[1:]
        missed = self._state.missed_all_reduces
        results = [self._call(graph, arguments, given) for graph in branches]
        if self._state.missed_all_reduces > missed and self._state.may_all_reduce:
            # What a branch computes cannot be all-reduced, but its partial inputs can.
            self._reduced_early |= {id(tensor) for graph in branches for tensor in graph.inputs}
            results = [self._call(graph, arguments, given) for graph in branches]
        outputs = zip(*(graph.outputs for graph in branches), strict=True)
        return [
            self._either(tensors, values).inheriting(operands.values[0].history)
            for tensors, values in zip(outputs, zip(*results, strict=True), strict=True)
        ]

    def _either(self, tensors: Sequence[tf.Tensor], values: Sequence[TensorValue]) -> TensorValue:
        """Merges the classifications of a `tf.cond` result from its branches."""
        if len({value.factor for value in values if not value.is_zero}) > 1:
            values = list(map(self._rescaled, tensors, values))
        history = merged(value.history for value in values)
        nonzero = [value for value in values if not value.is_zero] or list(values)
        first = next((value for value in nonzero if value.form is Form.PARTIAL), nonzero[0])
        result = first.but(history=history, is_zero=False, distribution="")
        if all(_fits(value, first) for value in nonzero):
            return result
        return result.doubted(Obstacle.UNKNOWN_OPERATION, tensors[0].op)

    def _rescaled(self, output: tf.Tensor, value: TensorValue) -> TensorValue:
        """Plans to rescale the output of a `tf.cond` branch to its single-process scale."""
        while output.op.type == "Identity":
            output = output.op.inputs[0]
        if value.factor == UNSCALED:
            return value
        if output.op.type != "EnsureShape":
            return value.doubted(Obstacle.UNKNOWN_OPERATION, output.op)
        position = self._trace.positions.get(id(output.op))
        operands = Operands(output.op, [value], position, self._state)
        operands.rescale(0)
        return operands.values[0]

    def _of_loop(self, operands: Operands) -> list[TensorValue]:
        body, condition = subgraphs.called_by(operands.op)
        current = [value.but(is_zero=False) for value in operands.values]
        for _ in range(_MAX_LOOP_PASSES):
            (continues,) = self._call(condition, current)
            results = self._call(body, current)
            is_stable = all(map(_fits, results, current))
            previous = current
            current = [
                after if _fits(before, after) and not _fits(after, before) else before
                for before, after in zip(previous, results, strict=True)
            ]
            current = [
                value.inheriting(result.history, continues.history)
                for value, result in zip(current, results, strict=True)
            ]
            doubt = merged(value.history for value in current).doubt
            if is_stable and doubt is None and continues.form is Form.REPLICATED:
                return current
        if doubt is not None and doubt.obstacle in _CERTAIN_IN_LOOPS:
            operands.values[0] = operands.values[0].inheriting(History(doubt))
        raise NoRuleApplies


def _fits(value: TensorValue, general: TensorValue) -> bool:
    """Returns whether the classification `value` implies the classification `general`."""
    if value.factor != general.factor or value.positions_in != general.positions_in:
        return False
    if value.form is Form.SIZES and general.form is Form.SIZES:
        return value.layout == general.layout and str(value.is_count) == str(general.is_count)
    if value.form is Form.ROWS and general.form is Form.ROWS:
        return value.axis == general.axis and value.layout == general.layout
    return value.form is general.form or (value.form, general.form) == (
        Form.REPLICATED,
        Form.PARTIAL,
    )
