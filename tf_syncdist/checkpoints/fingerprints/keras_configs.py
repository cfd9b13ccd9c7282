"""Reads the configurations of Keras objects, without the parts that differ between runs."""

import contextlib
import inspect
import warnings
from collections.abc import Iterable, Mapping
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals.known_code.project_files import is_of_project

NOT_SETTINGS = {"name", "patience", "verbose", "shared_object_id", "build_config", "compile_config"}
"""Keys and attributes that are numbered within a process, or that a resumed run may change."""


def configuration(value: Any) -> Any:
    """Returns `get_config()` without automatic names; `None` if the object does not support it.

    Of the script's own class, it returns only the settings of the library's base class. The other
    arguments may be anything, such as a log folder, and count only if the class's code reads them.
    """
    bases = type(value).__mro__
    own = [base for base in bases if is_of_project(base.__module__)]
    library: Any = next((b for b in bases if b not in own and "get_config" in vars(b)), None)
    # `get_config` warns about lambdas, and may fail for custom objects.
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
        # The layers of a `Sequential` are described one by one, whether or not it is built.
        config = {} if isinstance(value, keras.Sequential) else library.get_config(value)
        added = parameters_of(own) - parameters_of(b for b in bases if b not in own) if own else ()
        return _cleaned({k: v for k, v in config.items() if k not in added}, {})
    return None


def parameters_of(classes: Iterable[type]) -> set[str]:
    """Returns the names of the parameters of some classes' constructors."""
    found: set[str] = set()
    for kind in classes:
        with contextlib.suppress(KeyError, TypeError, ValueError):
            found.update(inspect.signature(vars(kind)["__init__"]).parameters)
    return found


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
    # The script's own layers and losses are described where the walk reaches the objects.
    is_own = "registered_name" in config and is_of_project(config.get("module") or "__main__")
    skipped = {*NOT_SETTINGS, "config"} if is_own else NOT_SETTINGS
    found = {k: _cleaned(v, numbers_by_name) for k, v in config.items() if k not in skipped}
    for key in found.keys() & {"keras_history", "input_layers", "output_layers"}:
        found[key] = [numbers_by_name.get(item, item) for item in tf.nest.flatten(config[key])]
    if isinstance(found.get("batch_shape"), list):
        # Keras takes the batch size of an implicit input from this worker's examples.
        found["batch_shape"][0] = None
    return found


def is_configurable(value: Any) -> bool:
    bases = type(value).__mro__
    return any(b.__module__.startswith("keras.") and "get_config" in vars(b) for b in bases)


def of_compile(model: keras.Model) -> Mapping[str, Any]:
    """Returns the serialized arguments of `compile`; nothing if the model does not support that."""
    # As in `configuration`.
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
        return model.get_compile_config() or {}
    return {}
