"""Hashes the optimizers, losses, callbacks and vocabularies of an `Experiment`."""

import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.experiment import LEARNING_RATE, OPTIMIZER
from tf_syncdist.checkpoints.fingerprints import keras_configs, pipeline_graphs
from tf_syncdist.checkpoints.fingerprints.python_values import ValueWalk
from tf_syncdist.checkpoints.fit_results import call_identity
from tf_syncdist.checkpoints.state.callback_attributes import effects_of
from tf_syncdist.checkpoints.state.encoding import PLAIN
from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals.known_code.code_objects import (
    closure_of,
    is_function_of_script,
    names_in,
)

_SCHEDULES = (keras.optimizers.schedules.LearningRateSchedule, types.FunctionType)
_CLOCKS = {"monotonic", "now", "perf_counter", "time", "time_ns"}


def of_optimizers(optimizers: Sequence[keras.Optimizer], walk: ValueWalk) -> dict[str, int]:
    inner = [getattr(one, "inner_optimizer", one) for one in optimizers]
    rates = [(keras_configs.configuration(one) or {}).get("learning_rate") for one in inner]
    held = (value for one in inner for value in vars(one).values())
    return {
        LEARNING_RATE: stable_hash(rate for rate in rates if isinstance(rate, float)),
        "the learning rate schedule": walk.digest([v for v in held if isinstance(v, _SCHEDULES)]),
        OPTIMIZER: walk.digest([*map(_attributes_of, inner)]),
    }


def of_losses(models: Sequence[keras.Model], walk: ValueWalk) -> dict[str, int]:
    losses = [getattr(model, "loss", None) for model in models]
    settings = [_attributes_of(x) for x in keras.tree.flatten(losses) if isinstance(x, keras.Loss)]
    found = {"the loss": walk.digest([losses, settings])}
    # Any argument of `compile`, such as a new metric, may keep Keras from returning the weights.
    configs = [*map(keras_configs.of_compile, models)]
    if all(configs):
        found["the loss weights"] = walk.digest([one.get("loss_weights") for one in configs])
    return found


def _attributes_of(value: Any) -> tuple[type, dict[str, Any]]:
    """Replaces `get_config`, which fails for many schedules, and in Keras 3.12 omits `delta`."""
    public = {name: one for name, one in vars(value).items() if not name.startswith("_")}
    if isinstance(value, keras.Loss):
        public |= {name: one for name, one in vars(value).items() if isinstance(one, dict)}
    names = public.keys() - {"built", "name"}
    return type(value), {n: public[n] for n in names if type(public[n]) in {*PLAIN, dict}}


def that_change_training(callbacks: Sequence[Any]) -> list[Any]:
    others, on_plateau = set(map(id, callbacks)), keras.callbacks.ReduceLROnPlateau
    return [c for c in callbacks if isinstance(c, on_plateau) or effects_of(c, others).writes]


def of_callbacks(callbacks: Sequence[Any]) -> tuple[int, list[ValueWalk]]:
    """Returns the hash of some callbacks, and the walks with the values that they read.

    A callback may also hold the name of this start's run, or a time, and neither is a setting.
    """
    digests, walks = [], []
    for callback in callbacks:
        is_schedule = isinstance(callback, keras.callbacks.LearningRateScheduler)
        walks.append(walk := ValueWalk(skips_layers=True, skips_texts=not is_schedule))
        digests.append(walk.digest(callback))
        if walk.names & _CLOCKS:
            walk.discard_values(f"the values that `{type(callback).__name__}` reads")
    return stable_hash(digests), walks


def training_steps() -> Iterator[Callable]:
    """Yields the script's functions that compute gradients, and that its running code names."""
    pending, seen = call_identity.named_values(), set()
    for value in pending:
        is_traced = isinstance(value, tf.types.experimental.Callable)
        function: Any = getattr(value, "python_function", None) if is_traced else value
        if is_function_of_script(function) and function not in seen:
            seen.add(function)
            names, outer = names_in(function.__code__), function.__globals__
            pending += [*map(outer.get, sorted(names)), *closure_of(function).values()]
            if "GradientTape" in names:
                yield function


def of_vocabularies(layers: Sequence[keras.Layer], data: Any) -> int:
    """Hashes the lookup tables of the model and of a tf.data input, which no checkpoint holds."""
    lookups = (keras.layers.StringLookup, keras.layers.IntegerLookup)
    of_model = [[*map(str, one.get_vocabulary())] for one in layers if isinstance(one, lookups)]
    of_input = pipeline_graphs.tables(data) if isinstance(data, tf.data.Dataset) else ()
    return stable_hash([*of_model, *of_input])
