"""Gives the hooks of a custom optimizer the gradients of the global batch.

Keras all-reduces gradients in the middle of `Optimizer.apply`. An override of an earlier hook, such
as the one that clips, would see one replica's gradients. For such an optimizer, the all-reduce
comes first, and all of `apply` then runs as it does in one process.

An override of `apply` itself is a part of the step, which the loss analysis corrects.

With such an early hook, gradient accumulation communicates in every step, and `partial=True`
raises.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.step import table_rows
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.update import is_summed, variables_to_sum
from tf_syncdist.tf_internals.variables import is_accumulator


@contextlib.contextmanager
def applying(
    tracer: StepTracer, optimizer: Any, gradients: list, variables: Sequence[Any]
) -> Iterator[list]:
    """Yields the gradients for an optimizer with custom hooks, in the context for its `apply`.

    The caller must have passed the gradients through `UpdateSequence.begin`.
    """
    site = tracer.site
    earlier_updates = len(site.updates) if site else 0
    if _shares_gradients(tracer):
        with _reducing_first(tracer, optimizer, gradients, variables) as reduced:
            yield reduced
    else:
        yield gradients
    if site is not None and len(site.updates) == earlier_updates:
        # The optimizer has written the variables itself, without the method that records them.
        site.updates.append((optimizer, variables_to_sum(gradients, variables)))


def _shares_gradients(tracer: StepTracer) -> bool:
    """Returns whether this replica's gradients have yet to be combined with those of others."""
    if tracer.updates.is_reduced or not tracer.capabilities.shares_batch:
        return False
    has_siblings = getattr(tf.distribute.get_replica_context(), "has_siblings", False)
    return tracer.leaves_worker() or has_siblings


@contextlib.contextmanager
def _reducing_first(
    tracer: StepTracer, optimizer: Any, gradients: list, variables: Sequence[Any]
) -> Iterator[list]:
    if not tracer.capabilities.reduces_gradients_early:
        raise ValueError(
            "An optimizer that overrides Keras' private methods needs the gradients of the global "
            f"batch in every step, but {tracer.capabilities.reduces_gradients_early}, or override "
            f"only `update_step`. Received: optimizer={type(optimizer).__name__}."
        )
    reduced = _all_reduce(gradients, variables)
    with tracer.scaling(None):
        _average_accumulators(optimizer)
        with tracer.updates.of_reduced_gradients():
            yield reduced


def _all_reduce(gradients: list, variables: Sequence[Any]) -> list:
    pairs = enumerate(zip(gradients, variables, strict=True))
    own = {index: pair[0] for index, pair in pairs if is_summed(*pair)}
    sums = tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.SUM, own)
    reduced = list(gradients)
    for index, total in sums.items():
        if isinstance(own[index], tf.IndexedSlices):
            # The aggregator may return a whole table, where one process has only the used rows.
            total = table_rows.without_zero_rows(table_rows.to_sparse(total))
        reduced[index] = total
    return reduced


def _average_accumulators(optimizer: keras.optimizers.Optimizer) -> None:
    """Makes accumulated gradients equal on all workers; a restarted worker begins without any."""
    accumulators = [v for v in optimizer.variables if is_accumulator(v.value)]
    if not accumulators:
        return
    values = [tf.convert_to_tensor(accumulator.value) for accumulator in accumulators]
    means = tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.MEAN, values)
    for accumulator, mean in zip(accumulators, means, strict=True):
        accumulator.assign(mean)
