"""Lets the all-reduce of loss-scaled gradients overlap with the backward pass.

Keras checks all gradients for overflow, and only then unscales and all-reduces them. A sum is
finite only if its terms are, so checking the sum gives every worker the same answer without a
second all-reduce. The scale is a power of two unless the user chooses otherwise, so dividing by it
after the sum instead of before does not change the rounding.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.propagation.link_speed import UNMEASURED
from tf_syncdist.step import clipping
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import optimizer_adapter
from tf_syncdist.tf_internals.known_code.stock_optimizers import is_stock


@contextlib.contextmanager
def reducing_first(
    tracer: StepTracer, optimizer: Any, gradients: list, variables: list | None
) -> Iterator[list]:
    """Yields the gradients for a `LossScaleOptimizer`, all-reduced already if that is a gain."""
    inner, site = optimizer.inner_optimizer, tracer.site
    if variables is None:
        variables = optimizer_adapter.trained_by(inner) if inner.built else []
    if site is None or len(variables) != len(gradients) or not _applies(tracer, inner, variables):
        yield gradients
        return
    if site.deferral is not None:
        site.deferral.refuse("loss scaling needs all gradients before the first update")
    # A replay must go through the outer optimizer too.
    site.scalers[id(inner)] = optimizer
    gradients = tracer.updates.begin(inner, gradients, variables)
    present = [gradient for gradient in gradients if gradient is not None]
    sums = iter(tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.SUM, present))
    with tracer.scaling(None), tracer.updates.of_reduced_gradients(unique_rows=True):
        yield [None if gradient is None else next(sums) for gradient in gradients]


def _applies(tracer: StepTracer, inner: Any, variables: Sequence[Any]) -> bool:
    """Returns whether an earlier all-reduce gives the same update, and is worth it."""
    if tf.executing_eagerly() or not (tracer.capabilities.overlaps and tracer.leaves_worker()):
        return False
    # In a custom loop, each replica clips its own gradients.
    clips_first = clipping.clips(inner) and not tracer.updates.clips_later(inner)
    if inner.gradient_accumulation_steps:
        return False
    # Scaled gradients may overflow float16.
    if not is_stock(inner) or clips_first or tracer.compression == tf.float16:
        return False
    is_plain = all(
        isinstance(v, keras.Variable) and v.dtype == "float32" and not v.overwrite_with_gradient
        for v in variables
    )
    nbytes = sum(4 * tf.TensorShape(v.shape).num_elements() for v in variables)
    return is_plain and nbytes > UNMEASURED.undivided_bytes
