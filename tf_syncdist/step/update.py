"""One optimizer update on several workers: weigh, all-reduce, clip, apply.

Keras' `Optimizer.apply` drives the update, and reaches this module five times, in this order:

1. `begin`, before Keras does anything: gradients that will be accumulated are weighed by this
   replica's share of the batch.
2. `clips_later`, where Keras would clip this replica's gradients: it leaves them as they are.
3. `decays_later`, where Keras would apply weight decay: it leaves the variables as they are.
4. `all_reduce`, where Keras sums the gradients: they are weighed, unless step 1 or the backward
   pass did so, and summed over all workers.
5. `applier`, where Keras writes the variables: they are decayed, and the sums are clipped and
   applied, now or at the start of the next step.

For a stock optimizer, the last part is a function that TensorFlow never inlines, and so optimizes
on its own. The computed step and its replay both call it, so it is traced once, and gives every
worker the same bits. A custom optimizer's update is emitted in place, and is never deferred or
replayed; see also `custom_optimizers.py`.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import keras
import tensorflow as tf

from tf_syncdist.step import (
    clipping,
    fused_updates,
    sparse_updates,
    table_rows,
    weight_decay,
)
from tf_syncdist.step.all_reduce_ops import AllReduceOps
from tf_syncdist.step.context import StepContext, ThreadState
from tf_syncdist.step.step_capabilities import StepCapabilities
from tf_syncdist.step.traced_updates import TracedUpdates
from tf_syncdist.tf_internals import graph_adapter, variable_adapter
from tf_syncdist.tf_internals.known_code import stock_optimizers
from tf_syncdist.tf_internals.replacing import replaced_here

_LOCAL_GRADIENTS_IN_APPLY = (
    "in a custom loop, the optimizer {} gets each replica's own gradients in its `apply` or "
    "`apply_gradients`. If that method clips them or uses their norm, the result differs from that "
    "of one process. Move such code to `update_step`, or train with `fit`"
)


class UpdateHost(Protocol):
    """The part of `StepTracer` that `UpdateSequence` uses."""

    context: StepContext
    capabilities: StepCapabilities
    say: Callable[[str], None]

    @property
    def ops(self) -> AllReduceOps: ...

    @property
    def all_reduces_gradients(self) -> bool:
        """Whether an update combines the gradients of several workers."""

    def leaves_worker(self) -> bool:
        """Returns whether a reduction issued now spans all workers, not only local devices."""

    def count_if_alone(self) -> None:
        """Counts a step locally if there is no aggregator to count it."""


class _Progress(ThreadState):
    """How far the update on this thread has come.

    Attributes:
        awaits_all_reduce: Whether the next all-reduce is that of an optimizer's gradients.
        reduces_gradients: Whether that all-reduce is in progress.
        target: Its optimizer, and the variables whose gradients it sums.
        is_weighed: Whether `begin` has weighed these gradients.
        were_sparse: For each of them, whether it was `IndexedSlices` when the optimizer got it.
        is_reduced: Whether the optimizer was given gradients that are summed over all workers.
        has_unique_rows: Whether no row occurs twice in any of those gradients.
        can_decay_later: Whether the optimizer's weight decay can follow the all-reduce.
        owes_decay: Whether Keras' own weight decay has been skipped for that reason.
    """

    awaits_all_reduce = False
    reduces_gradients = False
    target: tuple[Any, Sequence[tf.Variable]] = (None, ())
    is_weighed = False
    were_sparse: Sequence[bool] = ()
    is_reduced = False
    has_unique_rows = False
    can_decay_later = False
    owes_decay = False


class UpdateSequence:
    """Takes the optimizers of one strategy through their updates.

    Args:
        host: The strategy's tracer.
    """

    def __init__(self, host: UpdateHost) -> None:
        self._host = host
        self._context = host.context
        self._progress = _Progress()
        self._traced_updates = TracedUpdates()
        self._overwritten: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        # The variables whose last computed gradient in an eager step was sparse, by their `id`.
        self._eager_tables: set[int] = set()

    @property
    def is_reduced(self) -> bool:
        """Whether the optimizer on this thread already has the gradients of the whole batch."""
        return self._progress.is_reduced

    @property
    def reduces_gradients(self) -> bool:
        """Whether the results of the all-reduce on this thread go straight to an optimizer."""
        return self._progress.reduces_gradients

    @property
    def target(self) -> tuple[Any, Sequence[tf.Variable]]:
        """While `reduces_gradients` holds: the optimizer, and the variable of each gradient."""
        return self._progress.target

    def of_reduced_gradients(self, unique_rows: bool = False) -> contextlib.AbstractContextManager:
        """Returns a context in which an optimizer applies gradients without another all-reduce."""
        return self._progress.changed(is_reduced=True, has_unique_rows=unique_rows)

    def suspended(self) -> contextlib.AbstractContextManager:
        """Returns a context whose all-reduces are not treated as the optimizer's gradient sum."""
        return self._progress.changed(awaits_all_reduce=False)

    def of_other_values(self) -> contextlib.AbstractContextManager:
        """Returns a context in which an all-reduce's values lack the shapes of the variables."""
        return self._progress.changed(reduces_gradients=False, were_sparse=())

    def is_overwritten(self, variable: tf.Variable) -> bool:
        """Returns whether an optimizer assigns a variable its "gradient", as for float8 scales."""
        return id(variable) in self._overwritten

    def begin(self, optimizer: Any, gradients: list, variables: Sequence[Any] = ()) -> list:
        """Starts an optimizer update; returns the gradients, reweighted if they are accumulated.

        They are reweighted only if the replicas may have unequal fractions of the batch.
        """
        progress, scale = self._progress, self._context.replica_weighting
        progress.awaits_all_reduce, progress.owes_decay = True, False
        progress.can_decay_later = weight_decay.can_postpone(optimizer)
        if self._host.all_reduces_gradients and len(variables) == len(gradients):
            gradients = list(map(table_rows.with_shape_of, gradients, variables))
            self._record_eager_tables(gradients, variables)
            progress.target = (optimizer, variables_to_sum(gradients, variables))
        progress.were_sparse = table_rows.which_are_rows(gradients)
        self.explain_summed_rows(optimizer, gradients)
        traced_step = self._context.site
        self.record_optimizer(optimizer)
        if traced_step and traced_step.deferral:
            traced_step.deferral.check_optimizer(optimizer, variables, self.clips_later(optimizer))
        for variable in variables:
            if getattr(variable, "overwrite_with_gradient", False):
                self._overwritten[id(variable.value)] = variable.value
                if traced_step is not None:
                    traced_step.overwritten.add(id(variable.value))
        # Shares differ between the steps whose gradients are accumulated.
        accumulates = getattr(optimizer, "gradient_accumulation_steps", None)
        progress.is_weighed = bool(accumulates and scale is not None and scale.shares)
        if scale is not None and progress.is_weighed:
            factor = scale.share * scale.replicas
            gradients = [None if g is None else scale.parts(g, factor) for g in gradients]
        if not _accumulates_on_devices(optimizer):
            return gradients
        # The accumulators are mirrored variables, so all devices must add the same.
        dense = [tf.convert_to_tensor(g) for g in gradients if g is not None]
        means = iter(tf.distribute.get_replica_context().mean_over_devices(dense))
        return [None if g is None else next(means) for g in gradients]

    def record_optimizer(self, optimizer: Any) -> None:
        """Rules out a replay of the current step if `optimizer` is a custom one."""
        traced_step = self._context.site
        if traced_step is None or stock_optimizers.is_stock(optimizer):
            return
        traced_step.custom_update = stock_optimizers.describe_custom(optimizer)
        is_custom_loop = self._context.replica_weighting is None and not self.is_reduced
        if is_custom_loop and self._host.all_reduces_gradients:
            if stock_optimizers.overrides_apply(optimizer):
                self._host.say(_LOCAL_GRADIENTS_IN_APPLY.format(type(optimizer).__name__))

    def carried(self) -> Callable[[], contextlib.AbstractContextManager]:
        """Returns a context factory that continues this thread's update on another thread."""
        return functools.partial(self._progress.changed, **vars(self._progress))

    def _record_eager_tables(self, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        # A replay passes dense zeros, but must update the variables as a computed step does.
        traced_step = self._context.site
        if not tf.executing_eagerly() or (traced_step is not None and traced_step.replaying):
            return
        for gradient, variable in zip(gradients, variables, strict=True):
            key = id(variable.value if isinstance(variable, keras.Variable) else variable)
            if isinstance(gradient, tf.IndexedSlices):
                self._eager_tables.add(key)
            else:
                self._eager_tables.discard(key)

    def explain_summed_rows(self, optimizer: Any, gradients: Sequence[Any]) -> None:
        """Warns once if summing sparse gradients makes an update differ from one process's."""
        if not self._host.all_reduces_gradients or self.is_reduced or self._context.is_probe:
            return
        if self._context.site is not None and self._context.site.replaying:
            return
        has_tables = any(table_rows.which_are_rows(gradients))
        if has_tables and sparse_updates.depends_on_occurrences(optimizer):
            self._host.say(sparse_updates.REPEATED_IDS)

    def clips_later(self, optimizer: Any) -> bool:
        """Returns whether an optimizer's gradients are clipped after the all-reduce."""
        if self._progress.has_unique_rows:
            # The sums are already known, but Keras' own clipping is not reproducible.
            return clipping.clips(optimizer)
        scale, shares_batch = self._context.replica_weighting, self._host.capabilities.shares_batch
        if scale is None or scale.replicas < 2 or not shares_batch or self.is_reduced:
            return False
        return clipping.clips(optimizer)

    def decays_later(self) -> bool:
        """Returns whether `applier` will apply the weight decay that Keras is about to apply."""
        progress = self._progress
        progress.owes_decay = progress.can_decay_later and self._host.all_reduces_gradients
        return progress.owes_decay

    def all_reduce(self, reduce_op: Any, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Runs an all-reduce through `reduce`, weighting gradients by the replica's batch share.

        It handles every all-reduce of a replica, including those that the user's step calls.
        """
        progress, scale = self._progress, self._context.replica_weighting
        are_gradients, progress.awaits_all_reduce = progress.awaits_all_reduce, False
        if progress.is_reduced:
            progress.were_sparse, progress.target = (), (None, ())
            return values
        if not are_gradients:
            return reduce(values) if scale is None else scale.all_reduced(reduce_op, values, reduce)
        if scale is not None and progress.is_weighed:
            values = scale.parts(values, 1 / scale.replicas)
        elif scale is not None and not scale.weights_loss:
            values = scale.gradient_parts(values)
        summing = contextlib.nullcontext() if scale is None else scale.summing_gradients()
        with progress.changed(reduces_gradients=True), summing:
            sums = reduce(values)
        progress.were_sparse, progress.target = (), (None, ())
        return sums

    def restore_sparsity(self, values: Sequence[Any]) -> list[Any]:
        """Converts gradients that Keras has made dense back to sparse ones for the all-reduce."""
        were_sparse, self._progress.were_sparse = self._progress.were_sparse, ()
        return table_rows.in_rows(values, were_sparse)

    def applier(self, optimizer: keras.optimizers.Optimizer, keras_update: Callable) -> Callable:
        """Returns the `merge_call` function that clips and applies the aggregated gradients.

        It must be called on the replica's thread; the result runs in cross-replica context.
        """
        clips, decays = self.clips_later(optimizer), self._progress.owes_decay
        self._progress.can_decay_later = self._progress.owes_decay = False
        # Only the all-reduce merges repeated rows; other sparse gradients may still have them.
        is_from_aggregator = self._host.all_reduces_gradients and self._host.leaves_worker()
        was_summed_earlier = self._progress.has_unique_rows
        has_unique_rows = is_from_aggregator or was_summed_earlier

        # AutoGraph would slow this down, and also everything that the graph calls in Python.
        @graph_adapter.own_code
        def update(strategy: tf.distribute.Strategy, pairs: Any, learning_rate: Any) -> Any:
            pairs = [(g, v) for g, v in pairs if g is not None]
            gradients, variables = [g for g, _ in pairs], [v for _, v in pairs]
            if was_summed_earlier:
                gradients = list(map(_one_copy_if_sparse, gradients))

            def apply(gradients: list, learning_rate: Any, indices: Sequence[int] = ()) -> Any:
                if clips:
                    sums = gradients
                    if not has_unique_rows:
                        sums = list(
                            map(tf.convert_to_tensor, variable_adapter.select_replica(0, sums))
                        )
                    values = list(map(table_rows.values_of, sums))
                    clipped = clipping.clipped(optimizer, values, strategy.extended.worker_devices)
                    gradients = list(map(table_rows.with_values, sums, clipped))
                chosen = [variables[index] for index in indices] or variables
                if decays:
                    weight_decay.decay(optimizer, chosen, learning_rate)
                pairs = list(zip(gradients, chosen, strict=True))
                if has_unique_rows:
                    tables = self._eager_tables if tf.executing_eagerly() else ()
                    pairs = sparse_updates.update(optimizer, pairs, learning_rate, tables)
                # A single replica keeps Keras' own kernel, and so its exact bits.
                has_devices = (
                    len(strategy.extended.worker_devices) > 1
                    and self._host.capabilities.shares_batch
                )
                if self._host.all_reduces_gradients or has_devices:
                    pairs = fused_updates.update(strategy, optimizer, pairs, learning_rate)
                return keras_update(strategy, pairs, learning_rate)

            variant = (clips, decays, has_unique_rows)
            return self._schedule(optimizer, variables, gradients, learning_rate, apply, variant)

        return update

    def _schedule(
        self,
        optimizer: Any,
        variables: list,
        gradients: list,
        learning_rate: Any,
        apply: Callable,
        variant: tuple,
    ) -> Any:
        """Records an optimizer update, and adds it to the graph or defers it to the next step.

        `variant` holds the settings of `apply`, without which its trace could not be reused.
        """
        traced_step = self._context.site
        self._host.count_if_alone()
        if traced_step is None:
            return apply(gradients, learning_rate)
        if not traced_step.replaying:
            traced_step.updates.append(
                (traced_step.scalers.get(id(optimizer), optimizer), variables)
            )
            traced_step.exchanges_before_update = len(traced_step.exchanges)
            pairs = zip(gradients, variables, strict=True)
            traced_step.tables.update(id(v) for g, v in pairs if isinstance(g, tf.IndexedSlices))
        if tf.executing_eagerly() or not stock_optimizers.is_stock(optimizer):
            return apply(gradients, learning_rate)
        # Each device has evaluated a schedule for itself.
        rate = tf.convert_to_tensor(variable_adapter.select_replica(0, learning_rate))
        if traced_step.deferral is not None and traced_step.replaying:
            previous = traced_step.last_exchange
            with tf.control_dependencies([] if previous is None else previous.awaited()):
                return traced_step.deferral.emit_replay(rate)
        # The n-th update of a replay calls the function that was traced for the computed step.
        key = (traced_step.num_updates, id(optimizer), *map(id, variables))
        traced_step.num_updates += 1
        if key not in traced_step.shared_updates:
            found = self._traced_updates.get(optimizer, (key, variant), apply)
            traced_step.shared_updates[key] = found
        update, deferral = traced_step.shared_updates[key], traced_step.deferral
        if deferral is not None and deferral.takes(gradients):
            return deferral.push(self._host.ops, traced_step, optimizer, variables, rate, update)
        whole = update.functions.setdefault("whole", self._as_function(update.apply, variables))
        # Once inlined, a weight decay would not wait for the round to prove complete.
        is_inlined = any(len(variable_adapter.components(v)) > 1 for v in variables[:1])
        sums = variable_adapter.select_replica(0, gradients[:is_inlined])
        with tf.control_dependencies(list(map(table_rows.values_of, sums))):
            return whole(gradients, rate)

    def _as_function(self, apply: Callable, variables: Sequence[tf.Variable]) -> Callable:
        # All arguments of a function that is not inlined would pass through one device.
        has_one_device = all(
            len(variable_adapter.components(variable)) == 1 for variable in variables
        )
        if has_one_device and self._host.all_reduces_gradients:
            return graph_adapter.never_inlined(apply)
        return tf.function(apply, autograph=False)


@graph_adapter.own_code
def accumulating(optimizer: Any) -> contextlib.AbstractContextManager:
    """Returns the context for `Optimizer.apply`, in which several devices can accumulate gradients.

    Keras chooses between accumulating and updating with a `tf.cond`.
    """
    if tf.executing_eagerly() or not _accumulates_on_devices(optimizer):
        return contextlib.nullcontext()
    return replaced_here(*graph_adapter.KERAS_COND, tf.distribute.get_replica_context().common_cond)


def variables_to_sum(gradients: Sequence[Any], variables: Sequence[Any]) -> list[tf.Variable]:
    """Returns the variables whose gradients Keras passes on to the all-reduce."""
    return [
        variable.value if isinstance(variable, keras.Variable) else variable
        for gradient, variable in zip(gradients, variables, strict=True)
        if is_summed(gradient, variable)
    ]


def is_summed(gradient: Any, variable: Any) -> bool:
    """Returns whether a gradient exists, and is not really a new value, as for float8 scales."""
    return gradient is not None and not getattr(variable, "overwrite_with_gradient", False)


def sums_gradients_first(optimizer: Any) -> bool:
    """Returns whether an optimizer all-reduces gradients without clipping or accumulating them."""
    if stock_optimizers.stock_class(optimizer) is None:
        return False
    return not (optimizer.gradient_accumulation_steps or clipping.clips(optimizer))


def _one_copy_if_sparse(total: Any) -> Any:
    """Each device has unscaled the same sum, but a sparse update takes its rows from the first."""
    first = variable_adapter.select_replica(0, total)
    return first if isinstance(first, tf.IndexedSlices) else total


def _accumulates_on_devices(optimizer: Any) -> bool:
    has_siblings = getattr(tf.distribute.get_replica_context(), "has_siblings", False)
    return has_siblings and bool(getattr(optimizer, "gradient_accumulation_steps", None))
