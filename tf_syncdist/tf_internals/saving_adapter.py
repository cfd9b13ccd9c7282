"""The private parts of Keras' callbacks, and of the functions that save; see `private_names.py`."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import keras

from tf_syncdist.tf_internals.early_adapter import private
from tf_syncdist.tf_internals.overriding import changed
from tf_syncdist.tf_internals.private_names import seam

# Keras' checkpoints decide and save in one method, and a worker that leaves the file to another one
# is to decide all the same.
SAVE_CHECKPOINT = seam(keras.callbacks.ModelCheckpoint, "_save_model")
# What two callbacks remember and offer no public way to restore; they are set on instances.
CHECKPOINT_COUNTERS = ("_batches_seen_since_last_saving", "_last_batch_seen")
IS_SWAPPED = "_ema_weights_in_model"
CALLBACK_MODEL = "_model"
DECIDE_CHECKPOINT = seam(keras.callbacks.ModelCheckpoint, "_should_save_model")
_FILE_PATH = seam(keras.callbacks.ModelCheckpoint, "_get_file_path")

# Keras' saving functions ask on standard input before they overwrite a file.
IO_UTILS = private("keras.src.utils", "io_utils")

# The modules behind loading and saving, whose public functions a script may have imported by name
# before they are patched.
SAVING_LIB = private("keras.src.saving", "saving_lib")
H5_FORMAT = private("keras.src.legacy.saving", "legacy_h5_format")
SAVED_MODEL = private("tensorflow.python.saved_model", "save")
# `tf.train.Checkpoint` and its manager have no public writing method in common.
TrackableSaver = private("tensorflow.python.checkpoint.checkpoint", "TrackableSaver")

# How SwapEMAWeights swaps under TensorFlow, and with every other backend.
SWAP = seam(keras.callbacks.SwapEMAWeights, "_tf_swap_variables")
_SWAP_EXACTLY = seam(keras.callbacks.SwapEMAWeights, "_backend_swap_variables")


def decide_without_saving(
    checkpoint: keras.callbacks.ModelCheckpoint,
    epoch: int,
    batch: int | None,
    logs: dict | None,
) -> None:
    """Lets a checkpoint take note of the best value, as if it had saved the model."""
    with changed(checkpoint, {"verbose": 0}):
        path = checkpoint_path(checkpoint, epoch, batch, logs)
        getattr(checkpoint, DECIDE_CHECKPOINT)(epoch, batch, logs, path)


def without_saving(
    checkpoint: keras.callbacks.ModelCheckpoint,
) -> contextlib.AbstractContextManager:
    """Returns a context in which a `ModelCheckpoint` makes its decisions, but writes nothing."""
    decide = functools.partial(decide_without_saving, checkpoint)
    return changed(checkpoint, {SAVE_CHECKPOINT: decide})


def with_model(callback: keras.callbacks.Callback, model: Any) -> contextlib.AbstractContextManager:
    """Replaces a callback's model for a while. A subclass may do much more in `set_model`."""
    return changed(callback, {CALLBACK_MODEL: model})


def checkpoint_path(
    checkpoint: keras.callbacks.ModelCheckpoint, epoch: int, batch: int | None, logs: dict | None
) -> str:
    return getattr(checkpoint, _FILE_PATH)(epoch, batch, logs)


def swap_exactly(original: Callable, callback: Any, optimizer: Any) -> None:
    """Lets Keras' SwapEMAWeights give weights back as they were.

    Under TensorFlow it swaps by additions, which round: a worker that has the callback alone would
    come back with other weights than the others have.
    """
    del original
    getattr(callback, _SWAP_EXACTLY)(optimizer)
