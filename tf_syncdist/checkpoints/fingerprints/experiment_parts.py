"""Hashes the parts of an `Experiment` that a `RunFingerprint` mixes with harmless settings."""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints.experiment import LEARNING_RATE, OPTIMIZER
from tf_syncdist.checkpoints.fingerprints import keras_configs, pipeline_graphs, restart_hazards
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

_TEMPORARY_FOLDER = re.compile(r"/tmp\w{8}(/|$)")


def settings_of(
    models: Sequence[keras.Model],
    optimizers: Sequence[keras.Optimizer],
    callbacks: Sequence[Any],
    of_model: ValueWalk,
) -> dict[str, int]:
    """Returns the hashes of the optimizers, losses and callbacks, and of the values that they read.

    `of_model` has described the layers, together with the optimizers and the compiled arguments.
    """
    walk, metrics = ValueWalk(skips_layers=True), ValueWalk()
    compiled = [*map(keras_configs.compile_arguments, models)]
    found = _of_optimizers(optimizers, walk)
    found["the loss"] = _of_losses(compiled, walk)
    found["the callbacks that change training"] = walk.digest(callbacks)
    metrics.digest([(one.metrics, one.weighted_metrics) for one in compiled])
    values = {k: v for k, v in of_model.values.items() if k not in metrics.values} | walk.values
    harmless = of_model.varying | walk.varying | walk.with_paths
    return found | {name: value for name, value in values.items() if name not in harmless}


def _of_optimizers(optimizers: Sequence[keras.Optimizer], walk: ValueWalk) -> dict[str, int]:
    inner = [getattr(one, "inner_optimizer", one) for one in optimizers]
    rates = [(keras_configs.configuration(one) or {}).get("learning_rate") for one in inner]
    return {
        LEARNING_RATE: stable_hash(rate for rate in rates if isinstance(rate, float)),
        "the learning rate schedule": walk.digest([r for r in rates if not isinstance(r, float)]),
        OPTIMIZER: walk.digest([*map(_attributes_of, inner)]),
    }


def _of_losses(compiled: Sequence[keras_configs.CompileArguments], walk: ValueWalk) -> int:
    functions = keras.tree.flatten([one.function for one in compiled])
    settings = [_attributes_of(one) for one in functions if isinstance(one, keras.Loss)]
    return walk.digest([functions, settings, [(one.loss, one.loss_weights) for one in compiled]])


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


def of_pipeline(data: Any) -> int:
    """Hashes a tf.data input without its examples, but with the folder that holds its files."""

    def common_folder(array: tf.Tensor) -> bytes:
        names = np.ravel(array).tolist() if array.dtype == tf.string else []
        return os.path.dirname(os.path.commonprefix(names) or b"")

    is_pipeline = isinstance(data, tf.data.Dataset)
    return pipeline_graphs.outline(data, common_folder, skips_tuning=True) if is_pipeline else 0


def of_vocabularies(layers: Sequence[keras.Layer], data: Any) -> int:
    """Hashes the lookup tables of the model and of a tf.data input, which no checkpoint holds."""
    lookups = (keras.layers.StringLookup, keras.layers.IntegerLookup)
    of_model = [[*map(str, one.get_vocabulary())] for one in layers if isinstance(one, lookups)]
    of_input = pipeline_graphs.tables(data) if isinstance(data, tf.data.Dataset) else ()
    return stable_hash([*of_model, *of_input])


def varying_folders(data: Any) -> list[str]:
    """Returns the input's folders that seem to belong to one start of the script."""
    folders = pipeline_graphs.folders(data) if isinstance(data, tf.data.Dataset) else ()
    varying = restart_hazards.varying_text()
    return [one for one in folders if varying.search(one) or _TEMPORARY_FOLDER.search(one)]
