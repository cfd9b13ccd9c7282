"""Makes Keras' losses those of the whole batch where each replica has a part of it.

Gradients are averaged over the replicas. What is no mean over examples, but a sum, is multiplied
where it is differentiated, and so is what a step shows of it. `loss_terms.py` finds out which.
"""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.strategies.tf_internals import adapter, loss_terms, loss_trial
from tf_syncdist.strategies.tf_internals.loss_terms import Found, Term
from tf_syncdist.strategies.tf_internals.loss_trial import Trial
from tf_syncdist.strategies.tf_internals.replica_count import counting
from tf_syncdist.strategies.tf_internals.whole_batch import gather_batch


class LossScale:
    """How the losses of one `strategy.run` add up.

    Args:
        count: Over how many replicas gradients are averaged.
        in_update: How many there are in an update; more than in an evaluation.
        found: What is known of the step; `None` if all its losses are means.

    Attributes:
        share: What this replica's part is of the whole batch, in examples.
    """

    def __init__(self, count: int, in_update: int, found: Found | None = None) -> None:
        self.count = self.replicas = count
        self.in_update = in_update
        self.share: Any = 1 / count
        self._found = found
        self.gathers = found is not None and found.gathers
        self._terms = iter(found.terms if found else ())
        self._reduces = iter(found.reduces if found else ())

    def begun(self, share: tf.Tensor | None) -> "LossScale":
        """Returns this scale for a replica that begins its step, with its share of the batch."""
        scale = LossScale(self.count, self.in_update, self._found)
        scale.share = self.share if share is None else share
        return scale

    def parts(self, gradients: Any, share: tf.Tensor | None = None) -> Any:
        """Returns a replica's gradients as what they are of those of the whole batch.

        `share` says how much of its examples the replica has, if not all have as many.
        """
        if self.replicas < 2:
            return gradients
        factor = 1 / self.replicas if share is None else share
        return tf.nest.map_structure(
            lambda g: tf.math.scalar_mul(tf.cast(factor, g.dtype), g), gradients
        )

    def exchanged(self, reduce_op: Any, values: Any) -> Any:
        """Returns what a replica adds to an exchange that the step makes itself."""
        is_sum = str(getattr(reduce_op, "value", reduce_op)).upper() == "SUM"
        return self.parts(values, self.share) if next(self._reduces, False) and is_sum else values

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
        if self._found is None or not loss_trial.is_update(tape, sources):
            return original(tape, target, sources, output_gradients, **how)
        targets = tf.nest.flatten(target)
        found = [next(self._terms, []) for _ in targets]
        if not any(term.degree for terms in found for term in terms):
            return original(tape, target, sources, output_gradients, **how)
        given = tf.nest.flatten(output_gradients) if output_gradients is not None else None
        values, factors = [], []
        for n, (value, terms) in enumerate(zip(targets, found, strict=True)):
            start = tf.ones_like(value) if given is None else given[n]
            for term, weight, factor in self._weighed(value, terms, start):
                values.append(term)
                factors.append(weight * tf.cast(factor, weight.dtype))
        return original(tape, values, sources, factors, **how)

    def whole(self, value: Any) -> Any:
        """Returns a value that a step shows as it is for the whole batch, as far as it tells."""
        if self._found is None or not loss_trial.is_shown(value):
            return value
        terms = next(self._terms, [])
        if not any(term.degree for term in terms):
            return value
        for term, weight, factor in self._weighed(value, terms, tf.ones_like(value)):
            more = tf.cast(factor - 1, weight.dtype)
            value += more * tf.reduce_sum(term * weight)
        return value

    def _count(self) -> Any:
        """Returns how many parts like this one the whole batch has; 0 if it is empty."""
        return tf.math.divide_no_nan(1.0, self.share) if tf.is_tensor(self.share) else self.count

    def _weighed(self, value: tf.Tensor, terms: list[Term], start: tf.Tensor) -> Iterator[tuple]:
        """Yields terms of a value, their gradients in it, and by what they are multiplied."""
        paths = [term.path for term in terms]
        if paths == [()] or tf.executing_eagerly():
            yield value, start, self._count() ** terms[0].degree
            return
        values = [loss_terms.follow(value, path) for path in paths]
        degrees = {id(v): t.degree for v, t in zip(values, terms, strict=True)}
        if any(degrees[id(v)] != t.degree for v, t in zip(values, terms, strict=True)):
            tf.distribute.get_strategy()._say(
                "a loss has parts that are means and parts that are sums over examples, which "
                "cannot be told apart as they come out of one tf.function. Return them one by one"
            )
        if len(degrees) < len(values):
            values = list({id(v): v for v in values}.values())
            terms = [terms[0]._replace(degree=degrees[id(v)]) for v in values]
        weights = tf.gradients(value, values, start, stop_gradients=values)
        for term, part, weight in zip(terms, values, weights, strict=True):
            yield part, weight, self._count() ** term.degree


def install() -> None:
    """Wraps what Keras computes losses with, once. Other strategies see no difference."""
    for owner, name, instead in (
        (adapter.LOSSES, adapter.SCALE_LOSS, _as_it_is),
        (adapter.LOSSES, adapter.UNSCALE_LOSS, _shown_loss),
        (adapter.COMPILED_LOSSES, "__call__", _of_whole_batch),
        (keras.metrics.Mean, "update_state", _update_mean),
        (tf.GradientTape, "gradient", _gradient),
    ):
        adapter.wrap_once(owner, name, instead)


def _scale() -> LossScale | Trial | None:
    """Returns that of the run of this thread, if its strategy is one of this package."""
    runs = getattr(tf.distribute.get_strategy(), "_runs", None)
    return None if runs is None else runs.loss_scale


def _of_whole_batch(original: Callable, loss: Any, /, *given: Any, **named: Any) -> Any:
    scale = _scale()
    if scale is not None and scale.gathers:
        flat = tf.nest.flatten((given, named))
        whole = iter(gather_batch([v for v in flat if v is not None]))
        flat = [None if v is None else next(whole) for v in flat]
        given, named = tf.nest.pack_sequence_as((given, named), flat)
    return original(loss, *given, **named)


def _as_it_is(original: Callable, value: Any) -> Any:
    return original(value) if _scale() is None else value


def _shown_loss(original: Callable, value: Any) -> Any:
    scale = _scale()
    if isinstance(scale, Trial):
        scale.losses.add(id(value))
    return original(value) if scale is None else value


@adapter.own_code
def _gradient(
    original: Callable, tape: tf.GradientTape, /, target: Any, sources: Any, *args: Any, **how: Any
) -> Any:
    scale = _scale()
    if scale is None:
        return original(tape, target, sources, *args, **how)
    return scale.gradient(original, tape, target, sources, *args, **how)


@adapter.own_code
def _update_mean(
    original: Callable, metric: keras.metrics.Mean, /, values: Any, *args: Any, **how: Any
) -> Any:
    scale = _scale()
    return original(metric, values if scale is None else scale.whole(values), *args, **how)


# Losses of Keras that compare examples, or add up over them before they divide.
_OF_WHOLE_BATCH = {"circle", "dice", "tversky"}
_MEANS = {"mean", "mean_with_sample_weight", "sum_over_batch_size"}


def _are_means(model: keras.Model, step: str) -> bool:
    """Returns whether all that a model learns from is known to be means over examples.

    It is if Keras computes it: by its own methods, losses and layers.
    """
    if _is_own(model, step) or _is_own(model, "compute_loss"):
        return False
    if not all(map(loss_trial.is_of_keras, adapter.all_layers(model))):
        return False
    return all(_is_mean(loss) for loss in keras.tree.flatten(model.loss) if loss is not None)


def _is_own(model: keras.Model, name: str) -> bool:
    return name in vars(model) or getattr(type(model), name) is not getattr(keras.Model, name)


def _doubt_means(found: Found, say: Callable[[str], None]) -> None:
    """Says what is assumed of a loss that may be divided by the number of replicas already."""
    if not any(term.degree for terms in found.terms for term in terms):
        say(
            "the loss of train_step is taken for a mean over the examples that it sees. If it is "
            "multiplied by a number such as 1.0 / num_replicas_in_sync, leave that out, or write 1 "
            "in place of 1.0"
        )


def _is_mean(loss: Any) -> bool:
    if isinstance(loss, str):
        return loss.lower() not in _OF_WHOLE_BATCH
    function = getattr(loss, "fn", loss)
    name = getattr(function, "__name__", type(function).__name__)
    module = getattr(function, "__module__", None) or ""
    reduction = getattr(loss, "reduction", "mean")
    return module.startswith("keras.") and name not in _OF_WHOLE_BATCH and reduction in _MEANS


# What was found of functions that Keras has made of steps, by what is known of a batch.
_found: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()


def found_of(
    runs: Any,
    model: keras.Model,
    kind: str,
    step: Callable,
    batch: Any,
    say: Callable[[str], None],
) -> Found | None:
    """Returns what is known of a model's step of a kind, "train" or "test", for a batch."""
    known = _found.setdefault(getattr(model, f"{kind}_function"), {})
    key = str([(v.shape[1:], v.dtype) for v in tf.nest.flatten(batch) if hasattr(v, "shape")])
    if key not in known:
        known[key] = None
        if not _are_means(model, f"{kind}_step"):
            with tf.init_scope(), runs.strategy.scope():
                known[key] = _find(runs, step, batch, say)
            if known[key] and runs.strategy._program_counts and _is_own(model, f"{kind}_step"):
                _doubt_means(known[key], say)
        found = known[key]
        if tf.executing_eagerly() and found and any(len(terms) > 1 for terms in found.terms):
            say(
                "a loss has parts that are means and parts that are sums over examples, which only "
                "a graph can tell apart, so all are taken for means or all for sums. Leave "
                "run_eagerly out"
            )
    return known[key]


def _find(runs: Any, step: Callable, batch: Any, say: Callable[[str], None]) -> Found | None:
    in_update = runs.strategy._replicas_in_update
    try:
        found = loss_terms.find(step, batch, in_update, False, runs.trying)
    except Exception as e:  # noqa: BLE001 - a step may want what no other batch has
        why = (str(e) or repr(e)).splitlines()[0]
        say(
            "it is not known how the losses of the parts of a batch add up, so their mean is taken "
            f'({why}); see "Losses" in docs/keras.md'
        )
        return None
    if found.is_exact:
        return found
    why = "with backup workers it cannot be computed from the whole batch"
    if runs.needs_all:
        try:
            whole = loss_terms.find(step, batch, in_update, True, runs.trying)
            if whole.is_exact:
                return whole
            why = "it is not one that was given to `compile`"
        except Exception as e:  # noqa: BLE001 - as above
            why = str(e)
    say(
        "a loss of the whole batch does not follow from those of its parts, so each worker takes "
        f'it of its own part, because {why}; see "Losses" in docs/keras.md'
    )
    return found


def observed(runs: Any, step: Any) -> Callable:
    """Returns a step that a replica takes, with what it returns as it is for the whole batch."""
    if runs.loss_scale is None:
        return step
    function = step.python_function if adapter.is_tf_function(step) else step

    @adapter.own_code
    def call(*args: Any, **kwargs: Any) -> Any:
        scale = runs.loss_scale
        with contextlib.ExitStack() as stack:
            if scale.count != scale.in_update:
                stack.enter_context(counting(lambda: scale.count, scale.in_update))
            stack.enter_context(runs.scaling(scale.begun(runs.share)))
            return tf.nest.map_structure(runs.loss_scale.whole, function(*args, **kwargs))

    return call if function is step else adapter.with_python_function(step, call)
