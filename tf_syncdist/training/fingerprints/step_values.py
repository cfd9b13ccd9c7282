"""Hashes the Python values that become constants when a model's training step is traced."""

import numbers
from collections.abc import Collection
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.hashing import stable_hash
from tf_syncdist.training.fingerprints.python_values import ValueWalk
from tf_syncdist.training.tf_internals import adapter, variables


def digest(model: keras.Model) -> int | None:
    """Returns a hash of the settings of layers, optimizers and losses, and of what they read.

    Returns `None` if one of these objects cannot be read.
    """
    walk = _StepWalk()
    optimizers = variables.optimizers_of(model).values()
    settings = walk.digest([*adapter.all_layers(model), *optimizers, model.loss])
    return None if walk.unreadable else stable_hash([settings, sorted(walk.values.items())])


class _StepWalk(ValueWalk):
    """Leaves out the values of variables, which a graph reads in every step."""

    def _of_object(self, value: Any, names: Collection[str]) -> object:
        if isinstance(value, keras.Variable | tf.Variable):
            return id(value)
        return super()._of_object(value, names)

    def _configuration(self, value: Any) -> Any:
        if isinstance(value, keras.Model):
            # Its configuration would repeat those of its layers.
            return value.trainable
        return _without_learning_rate(super()._configuration(value))


def _without_learning_rate(config: Any) -> Any:
    """An optimizer keeps its learning rate in a variable, unless that is a schedule."""
    if not isinstance(config, dict):
        return config
    return {
        name: _without_learning_rate(value)
        for name, value in config.items()
        if not (name == "learning_rate" and isinstance(value, numbers.Number))
    }
