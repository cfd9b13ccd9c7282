"""Reads the configurations of Keras objects, without the parts that differ between runs."""

import contextlib
import warnings
from collections.abc import Mapping
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tf_syncdist.former_modules import former_name

NOT_SETTINGS = {"name", "verbose", "shared_object_id", "build_config", "compile_config"}
"""Keys and attributes that are numbered within a process, or do not affect training."""


class CompileArguments(NamedTuple):
    """The serialized arguments of `compile`, and the loss with the variables in its closure."""

    loss: Any
    loss_weights: Any
    metrics: Any
    weighted_metrics: Any
    steps_per_execution: Any
    function: Any


def configuration(value: Any) -> Any:
    """Returns `get_config()` without automatic names; `None` if the object does not support it."""
    # `get_config` warns about lambdas, and may fail for custom objects.
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
        # The layers of a `Sequential` are described one by one, whether or not it is built.
        return None if isinstance(value, keras.Sequential) else _cleaned(value.get_config(), {})
    return None


def _cleaned(config: Any, numbers_by_name: Mapping[str, int]) -> Any:
    """Removes from a Keras configuration what differs between runs of the same script."""
    if isinstance(config, list | tuple):
        return [_cleaned(item, numbers_by_name) for item in config]
    if not isinstance(config, Mapping):
        return config
    if config.get("class_name") == "__lambda__":
        return None
    if "input_layers" in config and "layers" in config:
        # The connections of a functional model refer to the automatic names of its layers.
        numbers_by_name = {layer["name"]: index for index, layer in enumerate(config["layers"])}
    found = {k: _cleaned(v, numbers_by_name) for k, v in config.items() if k not in NOT_SETTINGS}
    for key in found.keys() & {"keras_history", "input_layers", "output_layers"}:
        found[key] = [numbers_by_name.get(item, item) for item in tf.nest.flatten(config[key])]
    if isinstance(found.get("module"), str):
        found["module"] = former_name(found["module"])
    if isinstance(found.get("batch_shape"), list):
        # Keras takes the batch size of an implicit input from this worker's examples.
        found["batch_shape"][0] = None
    return found


def is_configurable(value: Any) -> bool:
    bases = type(value).__mro__
    return any(b.__module__.startswith("keras.") and "get_config" in vars(b) for b in bases)


def compile_arguments(model: keras.Model) -> CompileArguments:
    config: Mapping[str, Any] = {}
    # As in `configuration`.
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
        config = _cleaned(model.get_compile_config() or {}, {})
    serialized = map(config.get, CompileArguments._fields[:-1])
    return CompileArguments._make([*serialized, getattr(model, "loss", None)])
