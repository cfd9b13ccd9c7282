"""Classifies the tensors that the probe trace has declared, such as the outputs of layers."""

import dataclasses
from collections.abc import Callable, Collection

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import step_trace
from tf_syncdist.loss_weighting.analysis.assumptions import Boundary, LayerAssumptions
from tf_syncdist.loss_weighting.analysis.operations import VaryingAxes
from tf_syncdist.loss_weighting.analysis.plan import (
    SUMMED,
    UNSCALED,
    ScaleFactor,
    StepPosition,
    Treatment,
)
from tf_syncdist.loss_weighting.analysis.values import (
    Form,
    History,
    Obstacle,
    RowLayout,
    TensorValue,
    merged,
)


@dataclasses.dataclass(frozen=True)
class DeclarationRules:
    """Applies declarations.

    Attributes:
        value_of: Returns what is known of an earlier tensor.
        varying_axes: See `VaryingAxes`.
        reduced_gradients: The calls of `tape.gradient` whose results are all-reduced at once.
        assumptions: Collects what is assumed about layers.
    """

    value_of: Callable[[tf.Tensor], TensorValue]
    varying_axes: VaryingAxes
    reduced_gradients: Collection[StepPosition]
    assumptions: LayerAssumptions

    def apply(
        self, declaration: step_trace.Declaration, tensor: tf.Tensor, found: TensorValue
    ) -> TensorValue:
        """Returns how a tensor relates to its single-process value, from a trace-time annotation.

        `found` is the classification that the analysis has inferred without the annotation.
        """
        match declaration:
            case step_trace.GivenValue():
                return declaration.value
            case step_trace.LayerOutput(is_builtin=True):
                return self._of_builtin_layer(declaration, tensor)
            case step_trace.LayerOutput():
                return self._of_custom_layer(declaration, tensor, found)
            case step_trace.PerExampleResult():
                return self._of_function(declaration, tensor)
            case step_trace.UpdateGradient():
                is_reduced = declaration.position in self.reduced_gradients
                history = History(gradients=frozenset({declaration.position}))
                return TensorValue(Form.REPLICATED if is_reduced else Form.PARTIAL, history=history)
            case step_trace.InnerGradient():
                return self._of_inner_gradient(declaration, tensor)
            case step_trace.Jacobian():
                return self._of_jacobian(declaration, tensor)
            case step_trace.MappedGradient():
                return TensorValue().doubted(Obstacle.UNKNOWN_DERIVATIVE, tensor.op)
            case step_trace.UpstreamGradient():
                output = self.value_of(declaration.output)
                # The gradient by a value that all examples share is a mean over the replicas.
                form = Form.ROWS if output.form is Form.ROWS else Form.PARTIAL
                return TensorValue(form, axis=output.axis, layout=output.layout)
            case step_trace.AllReduceResult():
                return self._of_all_reduce(declaration)
            case step_trace.GatheredRows():
                given = self.value_of(declaration.given)
                history = self._assuming(Boundary(None), given.history)
                return TensorValue(factor=given.factor, history=history)

    def _of_builtin_layer(self, layer: step_trace.LayerOutput, tensor: tf.Tensor) -> TensorValue:
        """Classifies the output of a built-in layer, which is per-example along the first axis."""
        inputs = [self.value_of(given) for given in layer.inputs]
        if layer.reads_ragged or any(value.layout.is_selected for value in inputs):
            # The number of rows depends on the examples, so no experiment can compare them.
            self.assumptions.explained.add(layer.layer)
        entry = Boundary(layer.layer, is_input=True)
        history = self._assuming(entry, merged(value.history for value in inputs))
        rows = [value for value in inputs if value.form is Form.ROWS]
        result = self._rows(layer) if rows else TensorValue()
        result = result.inheriting(dataclasses.replace(history, gradients=frozenset()))
        trusted = [value for value in inputs if value.history.doubt is None]
        is_exact = all(value.factor == UNSCALED and value.axis == 0 for value in trusted)
        if is_exact and all(value.form is not Form.PARTIAL for value in trusted):
            return result
        return result.doubted(Obstacle.MIXES_EXAMPLES, tensor.op)

    def _of_custom_layer(
        self, layer: step_trace.LayerOutput, tensor: tf.Tensor, found: TensorValue
    ) -> TensorValue:
        """Classifies a custom layer's output as per-example, unless it visibly mixes examples."""
        if found.history.doubt is None:
            if not self._keeps_examples(layer, found):
                self.assumptions.explained.add(layer.layer)
            return found
        if tensor.shape.rank is not None and 0 not in self.varying_axes(tensor):
            return found
        history = self._assuming(Boundary(layer.layer), found.history)
        return found if history is found.history else self._rows(layer).inheriting(history)

    def _keeps_examples(self, layer: step_trace.LayerOutput, output: TensorValue) -> bool:
        """Returns whether a layer returns all examples, and computes them without communication."""
        earlier = merged(self.value_of(given).history for given in layer.inputs).edits
        added = output.history.edits - earlier
        communicates = any(edit.treatment is not Treatment.RESCALE for edit in added)
        return output.form is Form.ROWS and not (communicates or output.layout.is_selected)

    def _assuming(self, boundary: Boundary, history: History) -> History:
        """Returns a history without the doubt of an unknown operation, which it records instead."""
        if history.doubt is None or history.doubt.obstacle is not Obstacle.UNKNOWN_OPERATION:
            return history
        self.assumptions.dropped.setdefault(boundary, history.doubt)
        return dataclasses.replace(history, doubt=None)

    def _of_function(self, call: step_trace.PerExampleResult, tensor: tf.Tensor) -> TensorValue:
        given = [(self.value_of(argument), axis) for argument, axis in call.inputs]
        history = merged(value.history for value, _ in given)
        rows = [value for value, _ in given if value.form is Form.ROWS]
        layouts = {value.layout for value in rows if not value.is_uniform}
        result = TensorValue(history=history)
        if rows:
            result = result.but(form=Form.ROWS, layout=next(iter(layouts), rows[0].layout))
        are_as_required = all(
            value.factor == UNSCALED
            and (value.form is Form.REPLICATED or (value.form, value.axis) == (Form.ROWS, axis))
            for value, axis in given
        )
        if are_as_required and len(layouts) < 2:
            return result
        return result.doubted(Obstacle.UNKNOWN_OPERATION, tensor.op)

    def _rows(self, layer: step_trace.LayerOutput) -> TensorValue:
        if layer.is_ragged:
            return TensorValue(Form.ROWS, layout=RowLayout(selection="ragged"))
        inputs = [self.value_of(given) for given in layer.inputs]
        are_flat_values = (v.layout.selection == "ragged" and not v.history.doubt for v in inputs)
        if inputs and not layer.reads_ragged and all(are_flat_values):
            # Without the row splits, the layer returns one row per value, not per example.
            return TensorValue(Form.ROWS, layout=inputs[0].layout)
        ordered = sorted(
            (v for v in inputs if v.form is Form.ROWS and v.layout.selection != "ragged"),
            key=lambda value: value.is_uniform,
        )
        if not ordered:
            return TensorValue(Form.ROWS)
        return TensorValue(Form.ROWS, layout=ordered[0].layout, repeats=ordered[0].repeats)

    def _of_inner_gradient(
        self, gradient: step_trace.InnerGradient, tensor: tf.Tensor
    ) -> TensorValue:
        targets = [self.value_of(target) for target in gradient.targets]
        factors = {summed(target).factor for target in targets}
        source = TensorValue() if gradient.source is None else self.value_of(gradient.source)
        history = merged(value.history for value in (*targets, source))
        factor = min(factors).times(source.factor.power(-1))
        if source.form is Form.ROWS:
            # The derivative of a sum by one example's input is that of one process.
            result = TensorValue(
                Form.ROWS, factor.times(SUMMED.power(-1)), history, source.axis, source.layout
            )
        else:
            result = TensorValue(Form.PARTIAL, factor, history)
        if len(factors) == 1 and source.form is not Form.PARTIAL:
            return result
        return result.doubted(Obstacle.UNKNOWN_OPERATION, tensor.op)

    def _of_jacobian(self, jacobian: step_trace.Jacobian, tensor: tf.Tensor) -> TensorValue:
        """Classifies a Jacobian, whose leading axes are those of its target."""
        target = self.value_of(jacobian.target)
        source = TensorValue() if jacobian.source is None else self.value_of(jacobian.source)
        # Noise in the forward pass stays independent, as it does for `tape.gradient`.
        history = dataclasses.replace(merged([target.history, source.history]), redraws=frozenset())
        factor = target.factor.times(source.factor.power(-1))
        if target.form is Form.ROWS:
            result = TensorValue(Form.ROWS, factor, history, target.axis, target.layout)
        else:
            result = TensorValue(Form.PARTIAL, factor, history)
        if jacobian.is_batched:
            is_exact = all(v.form is Form.ROWS and v.axis == 0 for v in (target, source))
        else:
            is_exact = source.form is Form.REPLICATED
        # Each row has a backward pass of its own, which the other replicas take no part in.
        communicates = any(edit.treatment is not Treatment.RESCALE for edit in history.edits)
        if is_exact and not (communicates and target.form is Form.ROWS):
            return result
        return result.doubted(Obstacle.UNKNOWN_DERIVATIVE, tensor.op)

    def _of_all_reduce(self, all_reduce: step_trace.AllReduceResult) -> TensorValue:
        """Classifies the result of an all-reduce.

        A sum over N replicas turns one factor `share` into 1, or else multiplies by N.
        """
        given = self.value_of(all_reduce.given)
        if given.history.gradients:
            # `ReplicaWeighting` weights gradients by their shares.
            return TensorValue(history=dataclasses.replace(given.history, is_local=False))
        if given.form is Form.ROWS:
            # The program adds up rows of different replicas, so it was written for them.
            return TensorValue(history=given.history)
        rows = 1 if given.form is Form.SIZES else given.factor.rows
        factor = ScaleFactor(0, given.factor.replicas - rows + all_reduce.is_sum)
        return TensorValue(factor=factor, history=given.history)


def summed(target: TensorValue) -> TensorValue:
    """Returns the value that a tape differentiates: the sum of all entries of its target."""
    if target.form is Form.ROWS:
        return TensorValue(Form.PARTIAL, target.factor.times(SUMMED), target.history)
    return target
