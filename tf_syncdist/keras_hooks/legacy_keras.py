"""Support for legacy Keras: tf_keras, which is tf.keras with TF_USE_LEGACY_KERAS=1.

Its models get the same hooks as those of Keras 3. Its optimizers reduce gradients in a
`merge_call`, which `replicas.WorkerExtended` intercepts.
"""

import contextlib
import importlib
import os
import sys
from collections.abc import Callable
from typing import Any

import keras

from tf_syncdist.keras_hooks import keras_call
from tf_syncdist.tf_internals import graph_adapter


def model_class() -> type | None:
    """Returns the `Model` class of `tf_keras`, if the user's script uses that package."""
    if os.environ.get("TF_USE_LEGACY_KERAS", "").lower() in ("1", "true"):
        with contextlib.suppress(ImportError):  # `tf.keras` says itself what is missing.
            importlib.import_module("tf_keras")
    return getattr(sys.modules.get("tf_keras"), "Model", None)


def check(fn: Callable[..., Any]) -> None:
    """Rejects a step function from a legacy Keras method that this package has not patched.

    Each worker would train such a model on its own, or evaluate it on a share of the data.
    """
    if graph_adapter.is_legacy(fn) and keras_call.current() is None:
        raise ValueError(
            "Multi-worker training of a legacy Keras model requires SyncReplicasStrategy, and "
            "`tf_keras` must be imported before `with strategy.scope():`. Received: a legacy Keras "
            "model that does not meet these conditions. Use that strategy and import order, or "
            "build the model with Keras 3 (`import keras`)."
        )


def adapted(callback: keras.callbacks.Callback) -> Any:
    found = sys.modules["tf_keras"].callbacks.Callback()
    # Legacy Keras reads all metrics after each batch if a callback has batch hooks.
    hooks = [n for n in dir(callback) if n.startswith("on_") and "batch" not in n]
    for name in ("set_model", "set_params", *hooks):
        setattr(found, name, getattr(callback, name))
    return found
