"""Makes Keras' losses those of the whole batch where each replica has a part of it.

Gradients are averaged over the replicas. What is no mean over examples, but a sum, is multiplied
where it is differentiated, and so is what a step shows of it. `loss_terms.py` finds out which.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.training.losses import loss_terms, loss_trial
from tf_syncdist.training.losses.counts_ahead import CountsAhead
from tf_syncdist.training.losses.loss_terms import Found, Term
from tf_syncdist.training.losses.loss_trial import Trial
from tf_syncdist.training.losses.replica_count import counting
from tf_syncdist.training.losses.whole_batch import gather_batch
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.replacing import replaced_here
from tf_syncdist.training.tf_internals.replicas import current_tracer

# The reductions of Keras that are means.
MEANS = {"mean", "mean_with_sample_weight", "sum_over_batch_size"}


class LossScale:
    """How the losses of one `strategy.run` add up.

    Args:
        count: Over how many replicas gradients are averaged.
        in_update: How many there are in an update; more than in an evaluation.
        found: What is known of the step; `None` if all its losses are means.

    Attributes:
        shares: How much of the batch's examples each device of this worker has, if parts may
            differ. 0 stands for a device whose example only stands in.
        is_narrow: Whether gradients are computed in float16 or float8, and scaled to fit.
        graph: That of a replica's step, once it has begun.
        counts: Those that are exchanged ahead of the step, if XLA compiles it.
        uses: How often the step has needed this scale.
    """

    def __init__(self, count: int, in_update: int, found: Found | None = None) -> None:
        self.replicas = count
        self.in_update = in_update
        self.shares: Sequence[tf.Tensor] = ()
        self.graph: tf.Graph | None = None
        self.counts: CountsAhead | None = None
        self.uses, self.is_narrow = 0, False
        self._found, self.is_tried = found, found is not None
        self.gathers = found is not None and found.gathers
        self._terms = iter(found.terms if found else ())
        self._reduces = iter(found.reduces if found else ())

    def begun(self) -> "LossScale":
        """Returns this scale for a replica that begins its step."""
        scale = LossScale(self.replicas, self.in_update, self._found)
        scale.shares, scale.graph = self.shares, tf.compat.v1.get_default_graph()
        scale.is_narrow, scale.counts = self.is_narrow, self.counts
        return scale

    @property
    def share(self) -> Any:
        """How much of the batch's examples the current replica has."""
        self.uses += bool(self.shares)
        if len(self.shares) < 2:
            return self.shares[0] if self.shares else 1 / self.replicas
        replica = tf.get_static_value(tf.distribute.get_replica_context().replica_id_in_sync_group)
        return self.shares[replica % len(self.shares)]

    def parts(self, values: Any, share: Any = None) -> Any:
        """Returns a replica's means, such as gradients, as what they are of the whole batch's."""
        if self.replicas < 2:
            return values
        return _times(values, self.share if share is None else share)

    def exchanged(self, reduce_op: Any, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Makes an exchange that the step has asked for itself."""
        is_sum = str(getattr(reduce_op, "value", reduce_op)).upper() == "SUM"
        self.uses += 1
        if next(self._reduces, False) and is_sum:
            return reduce(self.parts(values))
        return self.summed(values, reduce) if is_sum else reduce(values)

    def summed(self, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Adds values up over the replicas, as a part of what they may differentiate.

        What is learnt is the mean of the replicas' losses, weighted by their shares. So that is the
        weight of each in the gradient of the sum; and the share by which a replica is going to
        multiply its gradients is taken out.
        """
        if not self.shares:
            return reduce(values)
        own = _times(_with_gradient_times(values, self._num_parts()), self.share > 0)
        return _with_gradient_times(reduce(own), self.share)

    def total_of(self, count: tf.Tensor) -> tf.Tensor | None:
        """Returns the sum of a count over the replicas; `None` if it cannot be had here."""
        runs = current_tracer()
        # With P3, the exchange would keep the update from waiting for the next step.
        if runs.leaves_worker() and (runs.defers_updates or not runs.may_exchange):
            return None
        if self.counts is not None:
            return self.counts.total_of(count)
        is_nested = self.graph is not tf.compat.v1.get_default_graph()
        return None if is_nested or adapter.is_compiled() else self.add_up(count)

    def add_up(self, counts: tf.Tensor) -> tf.Tensor:
        """Emits the exchange by which replicas add up counts."""
        with current_tracer().scaling(None):
            # Narrow values, as with `compression`, could not hold them.
            own = tf.cast(_times(counts, self.share > 0), tf.float64)
            return tf.cast(tf.distribute.get_replica_context().all_reduce("SUM", own), tf.float32)

    def gradient(
        self,
        original: Callable,
        tape: Any,
        target: Any,
        sources: Any,
        output_gradients: Any = None,
        **how: Any,
    ) -> Any:
        """Differentiates so that the mean over the replicas is the whole batch's gradient."""
        if self.is_narrow and self.replicas > 1 and loss_trial.is_update(tape, sources):
            original = functools.partial(self._in_range, original)
        if self._found is None or not loss_trial.is_update(tape, sources):
            return original(tape, target, sources, output_gradients, **how)
        targets = tf.nest.flatten(target)
        found = [self._next_terms() for _ in targets]
        if all(term.is_mean for terms in found for term in terms):
            return original(tape, target, sources, output_gradients, **how)
        given = tf.nest.flatten(output_gradients) if output_gradients is not None else None
        starts = given or [tf.ones_like(value) for value in targets]
        with contextlib.ExitStack() as stack:
            # What a term is multiplied by may be learnt, too. The tape may still be recording.
            with contextlib.suppress(ValueError):
                stack.enter_context(tape)
            more = list(map(self._rest, targets, found, starts))
        starts = [*starts, *map(tf.ones_like, more)]
        return original(tape, [*targets, *more], sources, starts, **how)

    def whole(self, value: Any) -> Any:
        """Returns a value that a step shows as it is for the whole batch, as far as it tells."""
        if self._found is None or not loss_trial.is_shown(value):
            return value
        terms = self._next_terms()
        if all(term.is_mean for term in terms):
            return value
        return value + self._rest(value, terms, tf.ones_like(value))

    def returned(self, value: Any) -> Any:
        """Returns the same for what a step returns, of which Keras takes the mean over devices."""
        value = self.whole(value)
        if len(self.shares) < 2 or not loss_trial.is_shown(value):
            return value
        weight = tf.math.divide_no_nan(self.share, tf.reduce_mean(self.shares))
        return tf.math.multiply_no_nan(value, tf.cast(weight, value.dtype))

    def weight(self, values: Any, given: Any) -> Any:
        """Returns the weight of values in a mean over the batches of an epoch."""
        if not self.shares:
            return given
        if given is None:
            if not isinstance(values, tf.Tensor) or values.shape.rank is None:
                return None
            if not values.shape.rank:
                return self.share
            given = tf.ones(tf.shape(values)[:1])
        return _times(tf.cast(given, tf.float32), self.share > 0)

    def _in_range(
        self, original: Callable, tape: Any, target: Any, sources: Any, starts: Any, **how: Any
    ) -> Any:
        """Lets each example's gradient be as small as in the whole batch while it is in float16.

        Else it would overflow where plain Keras' does not, and the update would be left out.
        """
        count = self._num_parts()
        starts = tf.nest.map_structure(tf.ones_like, target) if starts is None else starts
        found = original(tape, target, sources, _times(starts, 1 / count), **how)
        # The "gradients" of float8 scales are their new values.
        restored = [
            g if g is None or getattr(v, "overwrite_with_gradient", False) else _times(g, count)
            for g, v in zip(tf.nest.flatten(found), tf.nest.flatten(sources), strict=True)
        ]
        return tf.nest.pack_sequence_as(found, restored)

    def _next_terms(self) -> list[Term]:
        self.uses += 1
        return next(self._terms, [])

    def _num_parts(self) -> Any:
        """Returns how many parts like this one the whole batch has."""
        if not self.shares:
            return self.replicas
        return 1 / tf.where(self.share > 0, self.share, 1.0)

    def _factor(self, term: Term) -> Any:
        return self._num_parts() ** term.degree * self.replicas**term.divided

    def _rest(self, value: tf.Tensor, terms: list[Term], start: tf.Tensor) -> tf.Tensor:
        """Returns what the sum of `value * start` lacks of that of a whole batch of such parts."""
        rest = tf.zeros((), value.dtype)
        for part, weight, term in self._weighed(value, terms, start) if terms else ():
            if not term.is_mean:
                more = tf.cast(self._factor(term) - 1, weight.dtype) * tf.reduce_sum(part * weight)
                rest += tf.cast(more, value.dtype)
        return rest

    def _weighed(self, value: tf.Tensor, terms: list[Term], start: tf.Tensor) -> Iterator[tuple]:
        """Yields terms of a value, their gradients in it, and what is known of them."""
        paths = [term.path for term in terms]
        if paths == [()] or tf.executing_eagerly():
            yield value, start, max(terms, key=lambda term: term.kind)
            return
        found: dict[loss_terms.Path, tuple] = {}
        for (gone, *part), term in zip(loss_terms.follow(value, paths, start), terms, strict=True):
            if found.setdefault(gone, (*part, term))[-1].kind != term.kind:
                current_tracer().say(
                    "a loss has parts that are means and parts that are sums over examples, which "
                    "cannot be told apart as they come out of one tf.function. Return them one by "
                    "one"
                )
        yield from found.values()


def _times(values: Any, factor: Any) -> Any:
    def times(value: Any) -> Any:
        value = value if isinstance(value, tf.IndexedSlices) else tf.convert_to_tensor(value)
        return tf.math.scalar_mul(tf.cast(factor, value.dtype), value)

    return tf.nest.map_structure(times, values)


def _with_gradient_times(values: Any, factor: tf.Tensor) -> Any:
    @tf.custom_gradient
    def same(value: tf.Tensor) -> tuple:
        return tf.identity(value), lambda upstream: _times(upstream, factor)

    return tf.nest.map_structure(
        lambda v: same(v) if isinstance(v, tf.Tensor) and v.dtype.is_floating else v, values
    )


def current_scale() -> LossScale | Trial | None:
    """Returns the scale of the step on this thread, if its strategy is one of this package."""
    tracer = current_tracer()
    return None if tracer is None else tracer.loss_scale


# The functions below replace those of Keras and TensorFlow; see `keras_hooks/patches.py`.


def of_whole_batch(original: Callable, loss: Any, /, *given: Any, **named: Any) -> Any:
    scale = current_scale()
    if scale is not None and scale.gathers:
        flat = tf.nest.flatten((given, named))
        whole = iter(gather_batch([v for v in flat if v is not None]))
        flat = [None if v is None else next(whole) for v in flat]
        given, named = tf.nest.pack_sequence_as((given, named), flat)
        # Its masks are those of the whole batch already.
        if isinstance(scale, LossScale):
            with adapter.changed(scale, {"graph": None}):
                return original(loss, *given, **named)
    return original(loss, *given, **named)


@adapter.own_code
def reduce_loss(
    original: Callable,
    values: Any,
    sample_weight: Any = None,
    mask: Any = None,
    reduction: str | None = "sum_over_batch_size",
    **how: Any,
) -> Any:
    """Lets a mean over words that are not masked, or over weights, be that of the whole batch."""
    scale = current_scale()
    by_weights = reduction == "mean_with_sample_weight" and sample_weight is not None
    if scale is None or reduction not in MEANS or (mask is None and not by_weights):
        return original(values, sample_weight, mask, reduction, **how)
    if isinstance(scale, Trial):
        return original(values, None, None, "mean", **how)
    loss = original(values, sample_weight, mask, reduction, **how)
    if scale.replicas < 2 or scale.graph is None or not values.shape.rank:
        return loss
    weights = mask
    if by_weights:
        weights = adapter.apply_mask(sample_weight, mask, "float32", reduction)
    own = tf.stop_gradient(tf.reduce_sum(tf.cast(weights, tf.float32)))
    total = scale.total_of(own)
    if total is None:
        current_tracer().say(
            "a loss is a mean over what is not masked, or over sample weights, and each worker "
            'counts these in its own part of a batch; see "Masking" in docs/keras.md'
        )
        return loss
    return loss * tf.cast(tf.math.divide_no_nan(own, total * scale.share), loss.dtype)


@adapter.own_code
def add_loss(original: Callable, layer: keras.Layer, /, loss: Any) -> None:
    scale = current_scale()
    is_untried = isinstance(scale, LossScale) and scale.replicas > 1 and not scale.is_tried
    if is_untried and not (loss_trial.is_of_keras(layer) or layer.activity_regularizer):
        current_tracer().say(
            f"the loss that is added to the layer {layer.name!r} is taken for a mean. "
            "If it is a sum, call `add_loss` in a method of the layer's class"
        )
    if scale is not None:
        adapter.with_losses.add(layer)
    original(layer, loss)


def leave_unscaled(original: Callable, value: Any) -> Any:
    return original(value) if current_scale() is None else value


def shown_loss(original: Callable, value: Any) -> Any:
    scale = current_scale()
    if scale is not None and isinstance(value, tf.Tensor) and value.shape.rank:
        # That is what Keras shows of it, and sums may be in each element.
        value = tf.reduce_mean(value)
    if isinstance(scale, Trial):
        scale.losses.add(id(value))
    return original(value) if scale is None else value


@adapter.own_code
def gradient(
    original: Callable, tape: tf.GradientTape, /, target: Any, sources: Any, *args: Any, **how: Any
) -> Any:
    scale = current_scale()
    if scale is None:
        return original(tape, target, sources, *args, **how)
    return scale.gradient(original, tape, target, sources, *args, **how)


# Functions whose traces are good for one step's only.
_of_one_step: weakref.WeakSet = weakref.WeakSet()


def _call_function(
    scale: LossScale, original: Callable, function: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Calls a tf.function in a step; one that has needed the scale of another is traced anew."""
    if function in _of_one_step:
        function = adapter.with_python_function(function, function.python_function)
    before = scale.uses
    made = original(function, *args, **kwargs)
    if scale.uses > before:
        _of_one_step.add(function)
    return made


def observed(runs: Any, step: Any) -> Callable:
    """Returns a step that a replica takes, with what it returns as it is for the whole batch."""
    if runs.loss_scale is None:
        return step
    function = step.python_function if adapter.is_tf_function(step) else step

    @adapter.own_code
    def call(*args: Any, **kwargs: Any) -> Any:
        scale = runs.loss_scale
        with contextlib.ExitStack() as stack:
            if scale.replicas != scale.in_update:
                stack.enter_context(counting(lambda: scale.replicas, scale.in_update))
            stack.enter_context(runs.scaling(own := scale.begun()))
            if own.replicas > 1:
                call_function = functools.partial(_call_function, own)
                stack.enter_context(replaced_here(adapter.FUNCTION, "__call__", call_function))
            return tf.nest.map_structure(runs.loss_scale.returned, function(*args, **kwargs))

    return call if function is step else adapter.with_python_function(step, call)
