"""Checks that all workers use the same training settings: activations, losses, batch sizes.

At the start of `fit`, worker 0 broadcasts its settings, and each worker compares them with its own.
They include the vocabularies learned by `adapt`, which are stored in lookup tables and so are not
synchronized with the variables. `Normalization` turns its statistics into constants, so all workers
copy those statistics from worker 0.
"""

import contextlib
import hashlib
import json
import numbers
import os
import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import keras
import numpy as np

from tf_syncdist.keras_hooks.script_checks import column_order
from tf_syncdist.propagation.variable_names import renumbered
from tf_syncdist.tf_internals import layer_adapter
from tf_syncdist.tf_internals.variables import optimizers_of, refresh_normalizations

_MOST_BYTES = 2**22
_MOST_ITEMS = 64
_MOST_SHOWN = 60
# A setting is not compared if it has this value on either worker.
_UNKNOWN = "(unknown)"
_COLUMNS = "the columns of the training data"
# Configuration keys that are not compared. Initial weights come from worker 0, and vocabularies are
# compared by hash. The rest depends on how the process was started, on memory addresses, or on
# per-worker seeds.
_MAY_DIFFER = set(
    "name seed module registered_name shared_object_id build_config vocabulary vocabulary_size "
    "bin_boundaries".split()
)

_TABLES = (
    keras.layers.TextVectorization,
    keras.layers.StringLookup,
    keras.layers.IntegerLookup,
    keras.layers.Discretization,
)

Settings = Mapping[str, Any]


def settings_of(model: Any, **arguments: Any) -> dict[str, Any]:
    """Returns the `fit` arguments and the optimizer, loss and layer settings as a flat dict."""
    found = dict(_flat(arguments, "fit"))
    if not isinstance(model, keras.Model):
        return found
    for name, optimizer in optimizers_of(model).items():
        settings = dict(_flat(optimizer, name))
        if optimizer.iterations.numpy():
            # The learning rate is a variable, which one worker may have loaded from a file.
            settings |= {k: _UNKNOWN for k in settings if k.endswith(".learning_rate")}
        found |= settings
    for name in ("loss", "steps_per_execution"):
        found |= _flat(getattr(model, name, None), name)
    # Custom layers are skipped: they may have per-worker settings, such as output paths.
    layers = [
        layer
        for layer in layer_adapter.all_layers(model)
        if type(layer).__module__.startswith("keras.")
        and not isinstance(layer, keras.Model | keras.layers.Identity)
    ]
    return found | _of_layers(layers)


def of_inference(model: keras.Model, evaluates: bool) -> dict[str, Any]:
    """Returns the settings of all layers and, if the model `evaluates`, of its losses and metrics.

    Custom layers are included, because a difference only makes each worker compute alone.
    """
    # The configuration of a built-in model repeats those of its layers.
    layers = [
        layer
        for layer in layer_adapter.all_layers(model)
        if not isinstance(layer, keras.Sequential | keras.Function)
    ]
    found = _of_layers(layers)
    if evaluates:
        with warnings.catch_warnings(), contextlib.suppress(Exception):
            # As for `get_config` in `_flat`.
            warnings.simplefilter("ignore")
            compiled = model.get_compile_config()
            for name in ("loss", "loss_weights", "metrics", "weighted_metrics"):
                found |= _flat(compiled[name], name)
    return found


def _of_layers(layers: Sequence[keras.Layer]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for layer, name in zip(layers, renumbered(layer.name for layer in layers), strict=True):
        found |= _flat(layer, name)
        if isinstance(layer, _TABLES):
            found[f"what {name} has learned by `adapt`"] = _learned(layer)
    return found


def of_arrays(arguments: Mapping[str, Any], compares: bool) -> dict[str, str]:
    """Returns checksums of the NumPy arrays passed to `fit`; `_UNKNOWN` unless `compares` is set.

    The checksums are rounded, because preprocessing may differ in the last digits between machines.
    """
    found = {}
    for name in ("x", "y"):
        arrays = [a for a in keras.tree.flatten(arguments.get(name)) if isinstance(a, np.ndarray)]
        samples = [
            a[:: len(a) // _MOST_ITEMS + 1] for a in arrays if a.ndim and a.dtype.kind in "biuf"
        ]
        if not samples:
            continue
        # Checkpoints store these by name, so a new formula needs a new name.
        for kind, checksum in (("sum", _plain_sum), ("weighted sum", _weighted_sum)):
            value = f"{sum(map(checksum, samples)):.5g}" if compares else _UNKNOWN
            found[f"the {kind} of some rows of {name}"] = value
    return found


def of_columns(data: Any) -> dict[str, list[str]]:
    """Returns a setting that differs only between workers whose `data` has permuted columns."""
    return {_COLUMNS: column_order.fingerprint(data)}


def _plain_sum(array: np.ndarray) -> float:
    return float(np.abs(array, dtype=np.float64).sum(where=np.isfinite(array)))


def _weighted_sum(array: np.ndarray) -> float:
    """Weights by row and column, because all one-hot or soft labels have the same plain sum."""
    values = np.abs(array, dtype=np.float64)
    values *= np.linspace(1, 2, values.shape[-1])
    row_sums = values.sum(tuple(range(1, values.ndim)), where=np.isfinite(array))
    return float(row_sums @ np.linspace(1, 2, len(row_sums)))


def _learned(layer: keras.Layer) -> str:
    is_lookup = hasattr(layer, "get_vocabulary")
    items = (layer.get_vocabulary() if is_lookup else layer.bin_boundaries) or ()
    text = "\0".join(map(str, items))
    return f"{len(items)} items ({hashlib.blake2b(text.encode(), digest_size=8).hexdigest()})"


def _adapted(model: keras.Model) -> list[keras.layers.Normalization]:
    return [
        layer
        for layer in layer_adapter.all_layers(model)
        if isinstance(layer, keras.layers.Normalization) and layer.input_mean is None
    ]


def statistics(model: keras.Model) -> list[keras.Variable]:
    return [v for layer in _adapted(model) for v in (layer.adapt_mean, layer.adapt_variance)]


def normalize_by(model: keras.Model, values: Sequence[np.ndarray]) -> None:
    """Assigns another worker's `statistics` to the model's adapted `Normalization` layers."""
    for variable, value in zip(statistics(model), values, strict=True):
        variable.assign(value)
    refresh_normalizations(model)


def _flat(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Flattens a setting into (path, value) pairs of numbers, strings and class names."""
    if value is None or isinstance(value, bool):
        yield path, value
    elif isinstance(value, numbers.Real):
        # Round to the precision of a float32 variable.
        yield path, f"{float(value):.7g}"
    elif isinstance(value, str):
        # File paths and object addresses may differ between workers.
        if os.sep not in value and " at 0x" not in value:
            yield path, value
    elif isinstance(value, Mapping):
        if value.get("class_name") == "__lambda__":
            return
        for key, item in value.items():
            if key == "batch_shape" and isinstance(item, list | tuple):
                # Keras takes the batch size of an implicit input from this worker's rows.
                item = [None, *item[1:]]
            if key not in _MAY_DIFFER and not str(key).endswith("_initializer"):
                yield from _flat(item, path if key == "config" else f"{path}.{key}")
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value[:_MOST_ITEMS]):
            yield from _flat(item, f"{path}[{index}]")
    elif isinstance(value, type) or not hasattr(value, "get_config"):
        # Functions and classes are compared by name; other objects are ignored.
        yield from _flat(getattr(value, "__name__", ()), path)
    else:
        yield f"{path}.class_name", type(value).__name__
        with warnings.catch_warnings(), contextlib.suppress(Exception):
            # `get_config` warns about lambdas, and may fail for custom objects.
            warnings.simplefilter("ignore")
            yield from _flat(value.get_config(), path)


def packed(settings: Settings) -> bytes:
    return zlib.compress(json.dumps(settings).encode())


def _unpacked(data: bytes) -> Settings:
    """Decodes the result of `packed`; returns no settings if it is invalid or too large."""
    try:
        return dict(json.loads(zlib.decompressobj().decompress(data, _MOST_BYTES)))
    except ValueError, zlib.error:
        return {}


def first_difference(packed_of_chief: bytes, own: Settings, worker: int) -> str:
    """Describes the first setting that differs from worker 0's, or returns an empty string."""
    of_chief = _unpacked(packed_of_chief)
    if column_order.is_permuted(of_chief.get(_COLUMNS, ()), own.get(_COLUMNS, ())):
        return (
            f"{_COLUMNS} have another order on worker {worker} than on worker 0. Sort names that "
            "come from a `set`, `glob` or `os.listdir`, and set PYTHONHASHSEED=0 for all workers"
        )
    for name in {**of_chief, **own} if of_chief else ():
        if name == _COLUMNS:
            continue
        pair = [settings.get(name, "(nothing)") for settings in (of_chief, own)]
        if pair[0] != pair[1] and _UNKNOWN not in pair:
            if max(len(str(value)) for value in pair) > _MOST_SHOWN:
                return f"{name} differs between worker {worker} and worker 0"
            return f"{name} is {pair[0]} on worker 0 and {pair[1]} on worker {worker}"
    return ""
