"""Removes this package's frames from tracebacks, as Keras removes its own."""

import functools
import os
import re
import types
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

import tf_syncdist
from tf_syncdist.errors import SyncDistError
from tf_syncdist.tf_internals import graph_adapter

_HIDDEN_PACKAGES = ("tf_syncdist", "contextlib")
_PACKAGE_PATH = os.path.dirname(tf_syncdist.__file__) + os.sep
# The message of an error in a graph lists the frames that created the operation.
_QUOTED_FRAME = re.compile(rf'^ +File "{re.escape(_PACKAGE_PATH)}.*\n\n?', re.MULTILINE)


def filter_frames(function: Callable) -> Callable:
    """Decorates an entry point that runs the user's code."""

    @functools.wraps(function)
    def filtered(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except Exception as error:
            if not keras.config.is_traceback_filtering_enabled():
                raise
            if isinstance(error, tf.errors.OpError):
                graph_adapter.set_message(error, _QUOTED_FRAME.sub("", error.message))
            error.__traceback__ = _without_own_frames(error)
            raise error  # For all frames, call `keras.config.disable_traceback_filtering()`.

    return filtered


def _without_own_frames(error: Exception) -> types.TracebackType | None:
    entries, original = [], error.__traceback__
    while original is not None:
        entries.append(original)
        original = original.tb_next
    # The innermost frame of any other error may locate a bug in this package.
    is_explained = isinstance(error, ValueError | tf.errors.OpError | SyncDistError)
    kept = None
    for entry in reversed(entries):
        package = entry.tb_frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in _HIDDEN_PACKAGES or (entry is entries[-1] and not is_explained):
            kept = types.TracebackType(kept, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return kept
