"""Reads, describes and restores the variables of a model and its optimizers."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import keras
import numpy as np

from tf_syncdist.verification import internals
from tf_syncdist.verification.comparison.records import (
    OPTIMIZER,
    STATE,
    TRAINABLE,
    ModelTraits,
    VariableInfo,
)

_EPSILONS = {"float64": 2.0**-52, "float32": 2.0**-23, "float16": 2.0**-10, "bfloat16": 2.0**-7}
_CLIPPING = ("clipnorm", "clipvalue", "global_clipnorm")


def optimizers_of(model: keras.Model) -> dict[str, keras.optimizers.Optimizer]:
    """Returns the optimizers of a model and its parts, such as those of a GAN, by attribute."""
    found: dict[int, tuple[str, keras.optimizers.Optimizer]] = {}
    for index, layer in enumerate(internals.all_layers(model)):
        for attribute, value in vars(layer).items():
            if attribute.startswith("_self_"):
                continue  # TensorFlow's checkpoint tracking repeats the other attributes.
            items = list(value.values()) if isinstance(value, dict) else value
            for position, item in enumerate(items if isinstance(items, list | tuple) else [items]):
                if isinstance(item, keras.optimizers.Optimizer):
                    name = attribute.strip("_") + (f"[{position}]" if item is not value else "")
                    name += f" of layer {index}" if index else ""
                    found.setdefault(id(item), (name, item))
    return dict(found.values())


def variables_of(model: keras.Model) -> dict[str, keras.Variable]:
    """Returns the variables to compare, by position: Keras numbers their names per process."""
    found = {f"weight {index}": weight for index, weight in enumerate(model.weights)}
    for name, optimizer in optimizers_of(model).items():
        found |= {
            f"{name} {index}": variable
            for index, variable in enumerate(optimizer.variables)
            # Each worker accumulates the gradients of its own examples until the update.
            if not variable.name.endswith("gradient_accumulator")
        }
    return {key: variable for key, variable in found.items() if variable.dtype != "string"}


def read(variable: keras.Variable) -> np.ndarray:
    """Returns the value in a dtype that NumPy can store and compute with."""
    value = np.asarray(variable.numpy())
    return value.astype(np.float32) if variable.dtype == "bfloat16" else value


def describe(model: keras.Model) -> dict[str, VariableInfo]:
    layers = {id(w): type(o).__name__ for o in internals.all_layers(model) for w in o.weights}
    described: dict[str, VariableInfo] = {}
    # Keras names a slot after its weight's path, followed by its role.
    owners: dict[tuple[str, tuple], list[str]] = {}
    for key, variable in variables_of(model).items():
        epsilon = _EPSILONS.get(variable.dtype, 0.0)
        info = described[key] = VariableInfo(variable.path, STATE, list(variable.shape), epsilon)
        if id(variable) in layers:
            info.layer = layers[id(variable)]
            if variable.trainable:
                info.kind = TRAINABLE
                prefix = variable.path.replace("/", "_")
                owners.setdefault((prefix, tuple(variable.shape)), []).append(key)
            continue
        info.kind, info.slot = OPTIMIZER, variable.name
        prefix = variable.name
        while "_" in prefix and not info.owner:
            prefix = prefix.rpartition("_")[0]
            if keys := owners.get((prefix, tuple(variable.shape))):
                info.slot, info.layer = variable.name[len(prefix) + 1 :], described[keys[0]].layer
                info.owner = keys[0]
    return described


def traits_of(
    model: keras.Model, has_local_statistics: Callable[[keras.Layer], bool]
) -> ModelTraits:
    layers = [layer for layer in internals.all_layers(model) if not _is_container(layer)]
    unsynchronized = {
        id(weight)
        for layer in layers
        if has_local_statistics(layer)
        for weight in layer.non_trainable_weights
    }
    optimizers = _updating_optimizers(model)
    is_own_step = type(model).train_step is not keras.Model.train_step
    return ModelTraits(
        layers=sorted({type(layer).__name__ for layer in layers if _is_builtin(layer)}),
        custom_layers=sorted({type(layer).__name__ for layer in layers if not _is_builtin(layer)}),
        unsynchronized=[k for k, v in variables_of(model).items() if id(v) in unsynchronized],
        clipping=[name for name in _CLIPPING if any(getattr(o, name) for o in optimizers)],
        has_custom_step=is_own_step or "train_step" in vars(model),
    )


def optimizer_settings(model: keras.Model) -> dict[str, str]:
    """Returns the optimizers' hyperparameters, including all arguments of schedules."""
    settings = {}

    def add(name: str, value: Any) -> None:
        if isinstance(value, Mapping):
            for key, item in value.get("config", value).items():
                if key != "name":
                    add(f"{name}.{key}", item)
        elif isinstance(value, float):
            # A learning rate of 0.01 is 0.009999999776482582 in its float32 variable.
            settings[name] = f"{value:.6g}"
        else:
            settings[name] = json.dumps(value, default=lambda other: type(other).__name__)

    for name, optimizer in optimizers_of(model).items():
        add(name, optimizer.get_config())
    return settings


def steps_per_update(model: keras.Model) -> int:
    """Returns over how many steps the optimizers accumulate gradients."""
    return max((o.gradient_accumulation_steps or 1 for o in _updating_optimizers(model)), default=1)


def compute_epsilon(model: keras.Model) -> float:
    """Returns the relative precision of the coarsest dtype in which a layer computes."""
    return max(_EPSILONS.get(layer.compute_dtype, 0.0) for layer in internals.all_layers(model))


def save(model: keras.Model, path: Path) -> None:
    """Writes the state from which the other runs start."""
    arrays: dict[str, Any] = {
        key: read(variable)
        for key, variable in variables_of(model).items()
        # A script that scales its learning rate by the number of workers trains differently.
        if variable.name != "learning_rate"
    }
    np.savez(path, **arrays)


def restore(model: keras.Model, path: Path) -> None:
    """Assigns the saved variables that the model has. An unbuilt optimizer starts fresh anyway."""
    with np.load(path, allow_pickle=False) as saved:
        for key, variable in variables_of(model).items():
            if key not in saved:
                continue
            value = saved[key]
            if value.shape == tuple(variable.shape):
                variable.assign(keras.ops.cast(value, variable.dtype))
    for layer in internals.all_layers(model):
        if isinstance(layer, keras.layers.Normalization) and layer.built:
            layer.finalize_state()  # The layer computes with copies of its weights.


def _updating_optimizers(model: keras.Model) -> list[keras.optimizers.Optimizer]:
    """Returns the optimizers without the `LossScaleOptimizer`s around them."""
    return [getattr(o, "inner_optimizer", o) for o in optimizers_of(model).values()]


def _is_builtin(layer: keras.Layer) -> bool:
    is_keras = type(layer).__module__.startswith("keras.")
    return is_keras and not isinstance(layer, keras.layers.Lambda)


def _is_container(layer: keras.Layer) -> bool:
    """Returns whether a layer only connects other layers, as `Sequential` does."""
    return isinstance(layer, keras.Model) and type(layer).call.__module__.startswith("keras.")
