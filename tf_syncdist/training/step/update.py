"""One optimizer update on several workers: weigh, all-reduce, clip, apply.

Keras' `Optimizer.apply` drives the update, and reaches this module four times, in this order:

1. `begin`, before Keras does anything: gradients that will be accumulated are weighed by this
   replica's share of the batch.
2. `clips_later`, where Keras would clip this replica's gradients: it leaves them as they are.
3. `all_reduce`, where Keras sums the gradients: they are weighed, unless step 1 did so, and summed
   over all workers.
4. `applier`, where Keras writes the variables: the sums are clipped and applied, now or at the
   start of the next step.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import keras
import tensorflow as tf

from tf_syncdist.training.step import clipping, fused_adam, table_rows
from tf_syncdist.training.step.context import StepContext, ThreadState
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter


class UpdateHost(Protocol):
    """What an update needs of the tracer that it belongs to; see `StepTracer`."""

    context: StepContext
    has_learners: bool
    defers_updates: bool

    @property
    def exchanges_gradients(self) -> bool:
        """Whether an update combines the gradients of several workers."""

    def count_if_alone(self) -> None:
        """Counts a step if this worker has no service that does so."""

    def emit_buckets(self, site: TracedStep, *args: Any, **kwargs: Any) -> list[tf.Tensor]:
        """Emits an all-reduce in buckets."""


class _Progress(ThreadState):
    """How far the update on this thread has come.

    Attributes:
        awaits_all_reduce: Whether the next all-reduce is that of an optimizer's gradients.
        is_weighed: Whether `begin` has weighed these gradients.
        were_sparse: For each of them, whether it was `IndexedSlices` when the optimizer got it.
        is_reduced: Whether the optimizer was given gradients that are summed over all workers.
    """

    awaits_all_reduce = False
    is_weighed = False
    were_sparse: Sequence[bool] = ()
    is_reduced = False


class UpdateSequence:
    """Takes the optimizers of one strategy through their updates.

    Args:
        host: The strategy's tracer.
    """

    def __init__(self, host: UpdateHost) -> None:
        self._host = host
        self._context = host.context
        self._progress = _Progress()
        self._overwritten: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    @property
    def is_reduced(self) -> bool:
        """Whether the optimizer on this thread already has the gradients of the whole batch."""
        return self._progress.is_reduced

    def of_reduced_gradients(self) -> contextlib.AbstractContextManager:
        """Returns a context in which an optimizer applies gradients without another all-reduce."""
        return self._progress.changed(is_reduced=True)

    def suspended(self) -> contextlib.AbstractContextManager:
        """Returns a context in which no all-reduce counts as that of the current update."""
        return self._progress.changed(awaits_all_reduce=False)

    def is_overwritten(self, variable: tf.Variable) -> bool:
        """Returns whether an optimizer assigns a variable its "gradient", as for float8 scales."""
        return id(variable) in self._overwritten

    def begin(self, optimizer: Any, gradients: list, variables: Sequence[Any] = ()) -> list:
        """Starts an update; returns the gradients that the optimizer is to be given."""
        progress, scale = self._progress, self._context.loss_scale
        progress.awaits_all_reduce = True
        progress.were_sparse = table_rows.which_are_rows(gradients)
        for variable in variables:
            if getattr(variable, "overwrite_with_gradient", False):
                self._overwritten[id(variable.value)] = variable.value
        # Shares differ between the steps whose gradients are accumulated.
        accumulates = getattr(optimizer, "gradient_accumulation_steps", None)
        progress.is_weighed = bool(accumulates and scale is not None and scale.shares)
        if scale is None or not progress.is_weighed:
            return gradients
        factor = scale.share * scale.replicas
        return [None if g is None else scale.parts(g, factor) for g in gradients]

    def clips_later(self, optimizer: Any) -> bool:
        """Returns whether an optimizer's gradients are clipped after the all-reduce."""
        scale, host = self._context.loss_scale, self._host
        if scale is None or scale.replicas < 2 or host.has_learners or self.is_reduced:
            return False
        # P3 updates some variables before the gradients of the others have arrived.
        return clipping.clips(optimizer) and not (optimizer.global_clipnorm and host.defers_updates)

    def all_reduce(self, reduce_op: Any, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Handles any all-reduce of a replica; `reduce` performs it."""
        progress, scale = self._progress, self._context.loss_scale
        are_gradients, progress.awaits_all_reduce = progress.awaits_all_reduce, False
        if scale is None:
            return reduce(values)
        if not are_gradients:
            return scale.exchanged(reduce_op, values, reduce)
        return reduce(scale.parts(values, 1 / scale.replicas if progress.is_weighed else None))

    def restore_sparsity(self, values: Sequence[Any]) -> list[Any]:
        """Returns the values of an all-reduce, with rows where Keras has made gradients dense."""
        were_sparse, self._progress.were_sparse = self._progress.were_sparse, ()
        return table_rows.in_rows(values, were_sparse)

    def applier(self, optimizer: keras.optimizers.Optimizer, keras_update: Callable) -> Callable:
        """Returns the merge function that stands in for the one with which Keras writes variables.

        It must be called on the replica's thread; the result runs in cross-replica context.
        """
        clips = self.clips_later(optimizer)

        # AutoGraph would slow this down, and also everything that the graph calls in Python.
        @adapter.own_code
        def update(strategy: tf.distribute.Strategy, pairs: Any, learning_rate: Any) -> Any:
            pairs = [(g, v) for g, v in pairs if g is not None]
            gradients, variables = [g for g, _ in pairs], [v for _, v in pairs]

            def apply(gradients: list, learning_rate: Any, indices: Sequence[int] = ()) -> Any:
                if clips:
                    sums = adapter.select_replica(0, gradients)
                    gradients = clipping.clipped(optimizer, list(map(tf.convert_to_tensor, sums)))
                chosen = [variables[index] for index in indices] or variables
                pairs = list(zip(gradients, chosen, strict=True))
                # A single worker keeps Keras' own kernel, and so its exact bits.
                if self._host.exchanges_gradients:
                    pairs = fused_adam.update(strategy, optimizer, pairs, learning_rate)
                return keras_update(strategy, pairs, learning_rate)

            return self._schedule(optimizer, variables, gradients, learning_rate, apply)

        return update

    def _schedule(
        self, optimizer: Any, variables: list, gradients: list, learning_rate: Any, apply: Callable
    ) -> Any:
        """Records an update in its step, and emits it now or defers it to the next step."""
        site = self._context.site
        self._host.count_if_alone()
        if site is None:
            return apply(gradients, learning_rate)
        if not site.replaying:
            site.updates.append((site.scalers.get(id(optimizer), optimizer), variables))
        if tf.executing_eagerly() or self.is_reduced:
            return apply(gradients, learning_rate)
        rate = tf.convert_to_tensor(learning_rate)
        if site.deferral is not None and site.replaying:
            iterations = tf.convert_to_tensor(optimizer.iterations.value)
            return site.deferral.update_all(gradients, rate, iterations)
        if site.deferral is not None and site.deferral.takes(gradients):
            emit = functools.partial(self._host.emit_buckets, site)
            return site.deferral.push(emit, optimizer, variables, rate, apply)
        # The n-th update of a replay calls the function that was traced for the computed step.
        key = (site.num_updates, id(optimizer), *map(id, variables))
        site.num_updates += 1
        if key not in site.shared_updates:
            site.shared_updates[key] = tf.function(apply, autograph=False)
        return site.shared_updates[key](gradients, rate)
