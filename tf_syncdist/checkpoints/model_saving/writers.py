"""Wraps the functions in which all ways to save a model end; `patches.py` lists them.

They apply to every model of a process that has joined a job of several workers.
"""

import inspect
import os
import time
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.model_saving.save_log import SaveCounter
from tf_syncdist.checkpoints.model_saving.staging import staged
from tf_syncdist.tf_internals import graph_adapter, saving_adapter
from tf_syncdist.worker.worker import Worker

_REMOTE_SAVE = (
    "a SavedModel or `tf.train.Checkpoint` at a URL is corrupted if several workers write it. "
    "Unless each worker has its own URL, save only `if strategy.is_chief`, and call "
    "`strategy.barrier()` before loading"
)


class _Writers:
    """Each public method but `protect` gets the original function, followed by its arguments."""

    _counter: SaveCounter

    def __init__(self) -> None:
        self._worker: Worker | None = None
        self._started_at = time.time()
        # The files that this worker has saved, or has left to another worker.
        self._saved_paths: set[str] = set()

    def protect(self, worker: Worker) -> None:
        """Stages all later saves, including those after `worker` has left its job."""
        self._worker = worker
        self._counter = SaveCounter(
            worker.role.task_index,
            lambda: (worker.session.job_seed, worker.fit, worker.controller.run),
        )

    def keras_file(
        self, original: Callable, model: Any, filepath: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if self._worker is None:
            return original(model, filepath, *args, **kwargs)
        self._saved_paths.add(os.path.abspath(str(filepath)))
        is_hdf5 = original.__module__ == saving_adapter.H5_FORMAT.__name__
        with staged(filepath, creates_parents=is_hdf5 or not kwargs.get("zipped", True)) as path:
            return original(model, path, *args, **kwargs)

    def may_overwrite(self, original: Callable, /, filepath: Any) -> bool:
        """Handles an existing file for `overwrite=False`. Only the chief asks the user."""
        worker = self._worker
        if worker is None:
            return bool(original(filepath))
        path = os.path.abspath(str(filepath))
        is_new = os.path.exists(path) and os.path.getmtime(path) >= self._started_at
        is_from_peer = is_new and path not in self._saved_paths
        self._saved_paths.add(path)
        if is_from_peer or not worker.is_chief:
            reason = "it was saved during this job" if is_new else "only the chief can ask you"
            worker.say_once(
                f"worker {worker.role.task_index} keeps {filepath} (overwrite=False): {reason}",
                is_common=False,
            )
            return False
        try:
            return bool(original(filepath))
        except EOFError:
            print()  # Ends the line of Keras' question.
            raise ValueError(
                "With `overwrite=False`, the file must not exist unless the job has a terminal on "
                f"which Keras can ask. Received: filepath={filepath}, which exists. Choose another "
                "path, or pass `overwrite=True`."
            ) from None

    def export(self, original: Callable, /, *args: Any, **kwargs: Any) -> Any:
        """Covers formats such as ONNX and LiteRT. The default format ends in `saved_model`."""
        bound = inspect.signature(original).bind(*args, **kwargs)
        given = bound.arguments
        if self._worker is None or given.get("format", "tf_saved_model") == "tf_saved_model":
            return original(*args, **kwargs)
        filepath, verbose = given["filepath"], given.get("verbose")
        with staged(filepath, creates_parents=False) as path:
            # Keras would print the temporary path.
            given.update(filepath=path, verbose=False)
            result = original(*bound.args, **bound.kwargs)
        if verbose or verbose is None:
            print(f"Saved artifact at '{filepath}'.")
        return result

    def saved_model(
        self, original: Callable, /, obj: Any, export_dir: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if self._worker is None:
            return original(obj, export_dir, *args, **kwargs)
        with staged(export_dir, True, self._counter.next_save(export_dir)) as path:
            return original(obj, path, *args, **kwargs)

    @graph_adapter.own_code
    def checkpoint(
        self, original: Callable, saver: Any, /, file_prefix: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Also receives the variables of a SavedModel."""
        is_known = isinstance(file_prefix, str | os.PathLike) and tf.executing_eagerly()
        prefix = os.fspath(file_prefix) if is_known else ""
        if self._worker is None or os.path.basename(prefix) in ("", "."):
            return original(saver, file_prefix, *args, **kwargs)
        if "://" in prefix and not prefix.startswith("ram://") and not self._worker.is_chief:
            self._worker.say_once(_REMOTE_SAVE, is_common=False)
        with staged(prefix, True, self._counter.next_save(prefix)) as path:
            written = original(saver, path, *args, **kwargs)
        # The result is the prefix, possibly followed by a number.
        suffix = tf.compat.as_str(tf.convert_to_tensor(written).numpy()).removeprefix(path)
        return tf.constant(prefix + suffix)


writers = _Writers()
