"""Explains calls of TensorFlow that a script from Horovod makes in the wrong place."""

import sys
import traceback
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.errors import CollectiveError
from tf_syncdist.keras_hooks.method_hooks import multi_worker_strategies
from tf_syncdist.tf_internals import graph_adapter

STARTUP_SETTINGS = (
    (tf.config, "set_visible_devices"),
    (tf.config, "set_logical_device_configuration"),
    (tf.config.experimental, "set_visible_devices"),
    (tf.config.experimental, "set_virtual_device_configuration"),
    (tf.config.experimental, "set_memory_growth"),
    (tf.config.threading, "set_intra_op_parallelism_threads"),
    (tf.config.threading, "set_inter_op_parallelism_threads"),
)
"""The functions that work only until TensorFlow is initialized."""


def configure(original: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Adds the remedy to the error of one of `STARTUP_SETTINGS`."""
    try:
        return original(*args, **kwargs)
    except RuntimeError as error:
        if "cannot be modified after" not in str(error):
            raise
        raise RuntimeError(
            f"{str(error).rstrip('.')}. Creating a strategy initializes TensorFlow, so call "
            f"`{original.__name__}` before you create the strategy. Remove code that selects a GPU "
            "by rank, because each worker gets its own GPUs."
        ) from None


@graph_adapter.own_code
def all_reduce(original: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Rejects an all-reduce in the default replica context, which covers no other worker."""
    is_in_job = any(strategy.is_open for strategy in multi_worker_strategies)
    if is_in_job and not tf.distribute.has_strategy() and not _is_part_of_model():
        raise CollectiveError(
            "`all_reduce` was called outside of a training step, where it would return this "
            "worker's own value. Call it in the function that you pass to `strategy.run`. Between "
            "steps, use `np.mean(strategy.all_gather(value), axis=0)` on every worker."
        )
    return original(*args, **kwargs)


def _is_part_of_model() -> bool:
    """Returns whether the caller is a layer, loss or optimizer, which a worker may use alone."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        packages = frame.f_globals.get("__name__", "").split(".")
        if "keras" in packages or "tf_keras" in packages:
            return "callbacks" not in packages
    return False
