"""Routes the file access of TensorFlow and h5py through an overlay, for the rest of the process.

Both open files in native code, so their paths are translated where they leave Python. A URL, such
as "gs://bucket/file", is written to the overlay as well, and read from there if it was written.
"""

import contextlib
import functools
import glob
import inspect
import os
import re
from collections.abc import Callable, Iterator
from typing import Any

import h5py
import numpy as np
import tensorflow as tf

from tf_syncdist.verification import internals
from tf_syncdist.verification.files.overlay import FileOverlay
from tf_syncdist.verification.files.python_hooks import unhooked

_URL = re.compile(r"[a-z][a-z0-9+.-]*://")
# Stands for the root of all URLs in the overlay. It does not exist in the real file system.
_URL_ROOT = "/tf_syncdist_urls/"


def install(overlay: FileOverlay) -> None:
    """Hooks `tf.io.gfile`, checkpoints, SavedModels, summaries, tf.data, HDF5 and NumPy's text."""
    paths = _Paths(overlay)
    internals.FILE_IO.replace(lambda native: _FileSystem(native, overlay, paths))
    read_checkpoint = functools.partial(paths.for_reading, marker=".index")
    convert_to_lite = internals.Seam(tf.lite.TFLiteConverter, "from_saved_model")
    for function, argument, translate in (
        (internals.Seam(tf.io.TFRecordWriter, "__init__"), "path", paths.for_writing),
        (internals.SAVE_MODEL, "export_dir", paths.for_writing),
        (internals.LOAD_MODEL, "export_dir", paths.for_reading_tree),
        (internals.Seam(tf.data.Dataset, "save"), "path", paths.for_writing),
        (internals.Seam(tf.data.Dataset, "load"), "path", paths.for_reading_tree),
        (internals.Seam(tf.data.Dataset, "cache"), "filename", paths.for_writing),
        (internals.Seam(tf.data.Dataset, "snapshot"), "path", paths.for_writing),
        (internals.Seam(tf.profiler.experimental, "start"), "logdir", paths.for_writing),
        (internals.START_PROFILER, "logdir", paths.for_writing),
        (convert_to_lite, "saved_model_dir", paths.for_reading_tree),
        (internals.READ_TABLE, "filename", paths.for_reading),
        (internals.SUMMARY_WRITER, "logdir", paths.for_writing),
        (internals.SAVE_TENSORS, "prefix", paths.for_writing),
        (internals.MERGE_CHECKPOINTS, "checkpoint_prefixes", paths.for_writing),
        (internals.MERGE_CHECKPOINTS, "destination_prefix", paths.for_writing),
        (internals.RESTORE_TENSORS, "prefix", read_checkpoint),
    ):
        _translate(function, argument, functools.partial(_known_paths, translate))
    for function, argument in internals.FILE_READERS:
        _translate(function, argument, functools.partial(_any_paths, paths.for_reading))
    write_file = internals.Seam(tf.io, "write_file")
    for function in (write_file, internals.WRITE_FILE, internals.WRITE_RECORDS):
        _translate(function, "filename", functools.partial(_any_paths, paths.for_writing))
    internals.CHECKPOINT_READER.replace(
        lambda init: lambda reader, prefix: init(reader, read_checkpoint(os.fsdecode(prefix)))
    )
    internals.MATCHING_FILES.replace(_matching_files)
    _hook_hdf5(overlay)
    # By now, `python_hooks` has replaced the built-in function.
    internals.set_numpy_opener(open)


class _Paths:
    """Translates paths and URLs."""

    def __init__(self, overlay: FileOverlay) -> None:
        self._overlay = overlay

    def for_reading(self, path: str, marker: str = "") -> str:
        """Returns where to read `path`, or the files of a checkpoint if `path + marker` is one."""
        with unhooked():
            place = self._overlay.for_reading(_local(path) + marker)
            is_unchanged = not self._overlay.is_changed(_local(path) + marker)
        return path if is_unchanged and _URL.match(path) else place.removesuffix(marker)

    def for_reading_tree(self, path: str) -> str:
        """Returns one directory that has the whole current content of `path`."""
        with unhooked():
            if self._overlay.is_changed(_local(path)):
                return self._overlay.copy_up_tree(self._overlay.resolve(_local(path)))
        return path

    def for_writing(self, path: str, keep: bool = False) -> str:
        if not path:
            return path  # `cache("")` uses memory.
        with unhooked():
            # Most of TensorFlow's writers create missing directories.
            self._overlay.makedirs(os.path.dirname(self._overlay.resolve(_local(path))))
            return self._overlay.for_writing(_local(path), keep)


@contextlib.contextmanager
def _as_tensorflow() -> Iterator[None]:
    """Gives the overlay the real file system, and raises the errors that TensorFlow would."""
    try:
        with unhooked():
            yield
    except FileNotFoundError as error:
        raise tf.errors.NotFoundError(None, None, str(error)) from None
    except OSError as error:
        raise tf.errors.FailedPreconditionError(None, None, str(error)) from None


class _FileSystem:
    """Stands in for the native module behind `tf.io.gfile`, whose names it has."""

    def __init__(self, native: Any, overlay: FileOverlay, paths: _Paths) -> None:
        self._native, self._overlay, self._paths = native, overlay, paths

    def __getattr__(self, name: str) -> Any:
        function = getattr(self._native, name)
        if name not in ("BufferedInputStream", "FileExists", "IsDirectory", "Stat"):
            return function
        return lambda path, *args: function(self._paths.for_reading(os.fsdecode(path)), *args)

    def WritableFile(self, path: bytes, mode: bytes) -> Any:
        place = self._paths.for_writing(os.fsdecode(path), keep=b"a" in mode)
        return self._native.WritableFile(place, mode)

    def RecursivelyCreateDir(self, path: bytes) -> None:
        with _as_tensorflow():
            self._overlay.makedirs(_local(path))

    CreateDir = RecursivelyCreateDir

    def DeleteFile(self, path: bytes) -> None:
        self._delete(self._overlay.remove, path)

    def DeleteRecursively(self, path: bytes) -> None:
        self._delete(self._overlay.remove_tree, path)

    def CopyFile(self, source: bytes, target: bytes, overwrite: bool) -> None:
        place = self._paths.for_writing(os.fsdecode(target), keep=not overwrite)
        self._native.CopyFile(self._paths.for_reading(os.fsdecode(source)), place, overwrite)

    def RenameFile(self, source: bytes, target: bytes, overwrite: bool) -> None:
        if not overwrite and tf.io.gfile.exists(target):
            raise tf.errors.AlreadyExistsError(None, None, "file already exists")
        if self._is_remote(source):
            self.CopyFile(source, target, overwrite)
            return
        with _as_tensorflow():
            self._overlay.makedirs(os.path.dirname(self._overlay.resolve(_local(target))))
            self._overlay.rename(_local(source), _local(target))

    def GetChildren(self, path: bytes) -> list[bytes]:
        if self._is_remote(path):
            return self._native.GetChildren(path)
        with _as_tensorflow():
            names = self._overlay.listdir(_local(path))
        if _local(path).startswith(_URL_ROOT):
            # The overlay has only what the script has written below a URL.
            with contextlib.suppress(tf.errors.NotFoundError):
                remote = map(os.fsdecode, self._native.GetChildren(path))
                names += [name for name in remote if name.rstrip("/") not in names]
        return [os.fsencode(name) for name in names]

    def GetMatchingFiles(self, pattern: bytes) -> list[bytes]:
        text = os.fsdecode(pattern)
        # `glob` sees the overlay, and the native function also matches hidden files and URLs.
        found = {match.replace(_URL_ROOT, "") for match in glob.glob(_local(text))}
        if _local(text).startswith(_URL_ROOT):
            found = {match.replace(":/", "://", 1) for match in found}
        with contextlib.suppress(tf.errors.NotFoundError):
            native = map(os.fsdecode, self._native.GetMatchingFiles(pattern))
            known = set(map(os.path.normpath, found))
            found |= {
                match
                for match in native
                if os.path.normpath(_local(match).replace(_URL_ROOT, "")) not in known
                and (self._is_remote(match) or os.path.lexists(_local(match)))
            }
        return [os.fsencode(match) for match in sorted(found)]

    def _delete(self, delete: Callable[[str], None], path: bytes) -> None:
        if not self._is_remote(path):
            with _as_tensorflow():
                delete(_local(path))

    def _is_remote(self, path: str | bytes) -> bool:
        """Returns whether `path` is a URL that the script has not written."""
        with unhooked():
            return _local(path).startswith(_URL_ROOT) and not self._overlay.is_changed(_local(path))


def _local(path: str | bytes) -> str:
    """Returns the overlay's name for a path or a URL."""
    text = os.fsdecode(path).removeprefix("file://")
    return _URL_ROOT + text.replace("://", ":/", 1) if _URL.match(text) else text


def _translate(function: internals.Seam, argument: str, translate: Callable[[Any], Any]) -> None:
    def hook(original: Callable[..., Any]) -> Callable[..., Any]:
        position = list(inspect.signature(original).parameters).index(argument)

        @functools.wraps(original)
        @tf.autograph.experimental.do_not_convert
        def call(*args: Any, **kwargs: Any) -> Any:
            if argument in kwargs:
                kwargs[argument] = translate(kwargs[argument])
            elif position < len(args):
                args = (*args[:position], translate(args[position]), *args[position + 1 :])
            return original(*args, **kwargs)

        return call

    function.replace(hook)


def _known_paths(translate: Callable[[str], str], paths: Any) -> Any:
    """Translates a path, or a list or tensor of paths, unless a graph computes it."""
    if isinstance(paths, list | tuple):
        return [_known_paths(translate, path) for path in paths]
    value = tf.get_static_value(paths) if tf.is_tensor(paths) else paths
    if isinstance(value, np.ndarray):
        return _known_paths(translate, value.tolist())
    return paths if value is None else translate(os.fsdecode(value))


def _any_paths(translate: Callable[[str], str], paths: Any) -> Any:
    """Translates paths, also those that an input pipeline computes while it runs."""
    if not tf.is_symbolic_tensor(paths):
        return _known_paths(translate, paths)

    def translated(values: Any) -> np.ndarray:
        return np.array(_known_paths(translate, values), object)

    found = tf.numpy_function(translated, [paths], tf.string, stateful=False)
    return tf.ensure_shape(found, paths.shape)


def _matching_files(original: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    def match(pattern: Any, name: str | None = None) -> tf.Tensor:
        if not tf.executing_eagerly():
            return original(pattern, name)
        patterns = tf.reshape(pattern, [-1]).numpy().tolist()
        return tf.constant(sorted(tf.io.gfile.glob(patterns)), tf.string)

    return match


def _hook_hdf5(overlay: FileOverlay) -> None:
    original = h5py.File.__init__

    @functools.wraps(original)
    def init(self: Any, name: Any, mode: str = "r", *args: Any, **kwargs: Any) -> None:
        if isinstance(name, str | bytes | os.PathLike):
            with unhooked():
                if mode == "r":
                    name = overlay.for_reading(os.fsdecode(name))
                else:
                    name = overlay.for_writing(os.fsdecode(name), keep=mode != "w")
        original(self, name, mode, *args, **kwargs)

    h5py.File.__init__ = init
