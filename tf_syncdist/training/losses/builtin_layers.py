"""Decides which layers are Keras' own, which compute each example by itself."""

import keras

from tf_syncdist.training.tf_internals import adapter

# Layers of Keras that run code of the program, or that blend examples.
_ANALYZED = ("CutMix", "Lambda", "MixUp", "TFSMLayer")


def is_builtin(layer: keras.Layer) -> bool:
    """Returns whether a layer and its sublayers are stock Keras, per-example, and add no loss."""
    return all(map(_is_builtin_itself, adapter.all_layers(layer)))


def _is_builtin_itself(layer: keras.Layer) -> bool:
    if "call" in vars(layer) or layer.activity_regularizer is not None:
        return False
    definer = next(kind for kind in type(layer).__mro__ if "call" in vars(kind))
    if not definer.__module__.startswith("keras.") or definer.__name__ in _ANALYZED:
        return False
    if not isinstance(layer, keras.Model) and not type(layer).__module__.startswith("keras."):
        # A subclass may override a method that `call` uses.
        overridden = set(vars(type(layer))) & set(dir(definer))
        if not overridden <= {"__doc__", "__init__", "__module__", "build", "get_config"}:
            return False
    activation = getattr(layer, "activation", None)
    module = getattr(activation, "__module__", None) or ""
    if callable(activation) and not module.startswith(("keras.", "tensorflow.")):
        return False
    # A functional model may apply `keras.ops` between its layers.
    if not all(isinstance(step, keras.Layer) for step in getattr(layer, "operations", ())):
        return False
    return 0 not in keras.tree.flatten(getattr(layer, "axis", ()))
