"""Checks that the function of a `tf.custom_gradient` keeps the examples apart."""

from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.plan import SUMMED, UNSCALED
from tf_syncdist.loss_weighting.analysis.step_trace import StepTrace
from tf_syncdist.loss_weighting.analysis.values import Doubt, Form, Obstacle, TensorValue


def first_doubt(trace: StepTrace, value_of: Callable[[tf.Tensor], TensorValue]) -> Doubt | None:
    """Returns why a custom gradient may differ from that of one process, if one does."""
    for op, gradients in trace.custom_gradients:
        output = value_of(op.outputs[0])
        for source, gradient in zip(op.inputs, gradients, strict=False):
            if not tf.is_symbolic_tensor(gradient):
                continue
            value, doubt = value_of(gradient), value_of(gradient).history.doubt
            # A doubt from the forward pass is handled there.
            if doubt is not None and id(doubt.op) in trace.backward:
                is_unknown = doubt.obstacle is Obstacle.UNKNOWN_OPERATION
                return doubt if is_unknown else Doubt(Obstacle.MIXES_EXAMPLES, doubt.op)
            if doubt is None and not _is_exact(value, value_of(source), output):
                return Doubt(Obstacle.MIXES_EXAMPLES, gradient.op)
    return None


def _is_exact(gradient: TensorValue, source: TensorValue, output: TensorValue) -> bool:
    if output.form is Form.PARTIAL:
        # The function would need the global value of a reduction over the batch.
        return False
    if source.form is Form.ROWS:
        return gradient.form is Form.ROWS and gradient.factor == UNSCALED
    is_sum = output.form is Form.ROWS and gradient.form is Form.PARTIAL
    return not gradient.has_rows and gradient.factor == (SUMMED if is_sum else UNSCALED)
