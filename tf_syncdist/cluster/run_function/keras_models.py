"""Moves a Keras model to another process, together with its custom layers, losses and metrics.

Keras' own pickling stores only the names of custom objects, so the other process cannot load a
model that uses an unregistered class or function.
"""

import gc
import json
import sys
import sysconfig
import tempfile
import types
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import keras

_FILE_NAME = "model.keras"


class _Record(NamedTuple):
    """The contents of `model.history`, which a `.keras` file omits."""

    epoch: list[int]
    history: dict[str, list[Any]]
    params: dict[str, Any] | None


def archive(model: keras.Model) -> tuple[bytes, dict[str, Any], _Record | None]:
    """Returns the arguments of `restore`: a `.keras` file, its custom objects and the history."""
    history, record = getattr(model, "history", None), None
    if isinstance(history, keras.callbacks.History):
        record = _Record(getattr(history, "epoch", []), history.history, history.params)
    with tempfile.TemporaryDirectory(prefix="tf_syncdist") as directory:
        path = Path(directory, _FILE_NAME)
        model.save(path)
        with zipfile.ZipFile(path) as file:
            config = json.loads(file.read("config.json"))
        return path.read_bytes(), _find_by_name(set(_custom_names(config))), record


def restore(data: bytes, custom_objects: dict[str, Any], record: _Record | None) -> keras.Model:
    """Loads a model from the values that `archive` returned."""
    with tempfile.TemporaryDirectory(prefix="tf_syncdist") as directory:
        path = Path(directory, _FILE_NAME)
        path.write_bytes(data)
        # The model is the user's own, and may contain `Lambda` layers.
        model = keras.saving.load_model(path, custom_objects=custom_objects, safe_mode=False)
    if record is not None:
        history = keras.callbacks.History()
        history.set_model(model)
        history.set_params(record.params)
        history.epoch, history.history = record.epoch, record.history
        model.history = history
    return model


def _custom_names(config: object) -> Iterator[str]:
    """Yields the names of the classes and functions in a config that may not belong to Keras."""
    if isinstance(config, list):
        for item in config:
            yield from _custom_names(item)
    elif isinstance(config, dict):
        if "class_name" in config and not _is_keras_module(config.get("module")):
            is_function = config["class_name"] == "function"
            name = config.get("config") if is_function else config.get("registered_name")
            if isinstance(name, str):
                yield name
        for item in config.values():
            yield from _custom_names(item)


def _is_keras_module(name: object) -> bool:
    return isinstance(name, str) and name.partition(".")[0] == "keras"


def _find_by_name(names: set[str]) -> dict[str, Any]:
    """Finds classes and functions in the whole process, because they may be local to a function."""
    if not names:
        return {}
    found: dict[str, Any] = {}
    for candidate in gc.get_objects():
        # `isinstance` would trigger lazy modules and proxies.
        if not issubclass(type(candidate), (type, types.FunctionType)):
            continue
        name = keras.saving.get_registered_name(candidate)
        if name in names and _is_custom(candidate):
            if name not in found or _priority(candidate) >= _priority(found[name]):
                found[name] = candidate
    return found


def _is_custom(candidate: Any) -> bool:
    if _is_keras_module(candidate.__module__):
        return False
    return not isinstance(candidate, type) or hasattr(candidate, "get_config")


def _priority(candidate: Any) -> int:
    """Among objects of one name, prefers the notebook's, then the project's, then a library's."""
    if candidate.__module__ == "__main__":
        return 2
    file = getattr(sys.modules.get(candidate.__module__), "__file__", None)
    is_library = not file or "-packages" in file or file.startswith(sysconfig.get_path("stdlib"))
    return 0 if is_library else 1
