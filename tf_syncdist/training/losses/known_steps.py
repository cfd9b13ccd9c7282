"""Finds out how the losses of a model's step add up: by a trial, unless that is known."""

import inspect
import types
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.training.losses import loss_terms
from tf_syncdist.training.losses.loss_scale import MEANS
from tf_syncdist.training.losses.loss_terms import Found
from tf_syncdist.training.losses.loss_trial import calls_keras
from tf_syncdist.training.tf_internals import adapter

# Losses of Keras that compare examples, or add up over them before they divide.
_OF_WHOLE_BATCH = {"circle", "dice", "tversky"}


def _has_only_compiled_losses(model: keras.Model, step: str) -> bool:
    """Returns whether a model learns from nothing but regularizers and the losses of `compile`."""
    if _is_own(model, step) or _is_own(model, "compute_loss"):
        return False
    return not _adds_losses(model)


def _adds_losses(model: keras.Model) -> bool:
    return any(map(_may_add_loss, {type(layer) for layer in adapter.all_layers(model)}))


def _by_their_outputs(model: keras.Model) -> dict[int, Any]:
    """Returns by their identities what a model and those in it return, as far as that is known."""
    models = (layer for layer in adapter.all_layers(model) if isinstance(layer, keras.Model))
    return {id(one): found for one in models if (found := _output_of(one)) is not None}


def _output_of(model: keras.Model) -> Any:
    """Returns what a model returns, if that is known without calling it, and all that it does."""
    outputs = getattr(model, "outputs", None) if model.built and calls_keras(model) else None
    if not outputs or any(o.shape[:1] != (None,) or None in o.shape[1:] for o in outputs):
        return None
    layers = adapter.all_layers(model)
    if _adds_losses(model) or any(one.activity_regularizer for one in layers):
        return None
    # What a layer shows by a metric of its own may be a sum, too.
    if any(one.metrics for one in layers if not calls_keras(one)):
        return None
    if isinstance(model, keras.Sequential):
        return outputs[0] if len(outputs) == 1 else None
    return model.output


def _may_add_loss(layer: type) -> bool:
    """Returns whether the code of a program's own class of layers names `add_loss`."""
    own = [kind for kind in layer.__mro__ if not kind.__module__.startswith("keras.")]
    methods = [inspect.unwrap(m) for kind in own for m in vars(kind).values() if callable(m)]
    left = [getattr(method, "__code__", None) for method in methods]
    while left:
        if isinstance(code := left.pop(), types.CodeType):
            if "add_loss" in code.co_names:
                return True
            left += code.co_consts
    return False


def _is_own(model: keras.Model, name: str) -> bool:
    return name in vars(model) or getattr(type(model), name) is not getattr(keras.Model, name)


def _doubt_means(found: Found, say: Callable[[str], None]) -> None:
    """Says what is assumed of a loss that may be divided by the number of replicas already."""
    if all(term.is_mean for terms in found.terms for term in terms):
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
    return module.startswith("keras.") and name not in _OF_WHOLE_BATCH and reduction in MEANS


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
        is_plain = _has_only_compiled_losses(model, f"{kind}_step")
        given = [
            loss for loss in keras.tree.flatten(getattr(model, "loss", None)) if loss is not None
        ]
        if not is_plain or not all(map(_is_mean, given)):
            outputs = _by_their_outputs(model)
            with tf.init_scope(), runs.strategy.scope():
                known[key] = _find(runs, step, batch, outputs, say)
            if known[key] and runs.program_counts_replicas and _is_own(model, f"{kind}_step"):
                _doubt_means(known[key], say)
        found = known[key]
        if tf.executing_eagerly() and found and any(len(terms) > 1 for terms in found.terms):
            say(
                "a loss has parts that are means and parts that are sums over examples, which only "
                "a graph can tell apart, so all are taken for sums. Leave run_eagerly out"
            )
    return known[key]


def _find(
    runs: Any, step: Callable, batch: Any, outputs: dict, say: Callable[[str], None]
) -> Found | None:
    in_update = runs.replicas_in_update
    try:
        found = loss_terms.find(step, batch, in_update, False, outputs, runs.trying)
    except Exception as e:  # noqa: BLE001 - a step may want what no other batch has
        why = (str(e) or repr(e)).splitlines()[0]
        say(
            "it is not known how the losses of the parts of a batch add up, so their mean is taken "
            f'({why}); see "Losses" in docs/keras.md'
        )
        return None
    if found.divides_sum:
        say(
            "a loss is a sum over examples that is divided by a multiple of num_replicas_in_sync, "
            "which is taken for the size of the whole batch. If it is not, leave that out"
        )
    if found.is_exact:
        return found
    why = "with backup workers or `partial` it cannot be computed from the whole batch"
    if runs.may_exchange:
        try:
            whole = loss_terms.find(step, batch, in_update, True, outputs, runs.trying)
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
