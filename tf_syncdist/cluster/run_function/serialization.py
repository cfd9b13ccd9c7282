"""Serializes functions, arguments and results with cloudpickle, the optional extra `notebook`.

This is the only module of the package that unpickles. Its input comes from the user's own
processes, through unnamed files and ssh; never from a port of the job.
"""

import io
import linecache
import sys
from collections.abc import Callable
from types import CodeType, ModuleType
from typing import Any


def require_cloudpickle() -> ModuleType:
    """Returns the module `cloudpickle`.

    Raises:
        ImportError: If it is not installed.
    """
    try:
        import cloudpickle
    except ImportError:
        raise ImportError(
            "`tf_syncdist.run` needs the package cloudpickle, on every host. Install it with "
            f"`{sys.executable} -m pip install cloudpickle`, or install tf-syncdist with the extra "
            "`notebook`."
        ) from None
    return cloudpickle


def dumps(value: object) -> bytes:
    """Serializes a value, including functions, classes and Keras models from a notebook."""
    cloudpickle = require_cloudpickle()
    base: Any = cloudpickle.Pickler
    # Tracebacks and AutoGraph need the source of functions, and a cell's source is in no file.
    sources: dict[str, Any] = {}

    class ModelAwarePickler(base):
        def reducer_override(self, obj: object) -> Any:
            if isinstance(obj, CodeType):
                sources.update(_in_memory_source(obj.co_filename))
                return _restore_code, (*self.dispatch_table[CodeType](obj), obj.co_filename)
            # A process that has not imported Keras has no models.
            keras = sys.modules.get("keras")
            if keras is not None and isinstance(obj, keras.Model):
                from tf_syncdist.cluster.run_function import keras_models

                return keras_models.restore, keras_models.archive(obj)
            return super().reducer_override(obj)

    buffer = io.BytesIO()
    ModelAwarePickler(buffer).dump(value)
    cloudpickle.dump(sources, buffer)
    return buffer.getvalue()


def _restore_code(build: Callable[..., CodeType], args: tuple[Any, ...], filename: str) -> CodeType:
    """Rebuilds a code object with its file name, which some versions of cloudpickle discard."""
    return build(*args).replace(co_filename=filename)


def _in_memory_source(filename: str) -> dict[str, Any]:
    """Returns the entry of `linecache` for source code that has no file, if there is one."""
    entry: Any = linecache.cache.get(filename, ())
    # A complete entry holds the size, the file's modification time, the lines and the name.
    return {filename: entry} if len(entry) == 4 and entry[1] is None else {}


def loads(data: bytes) -> Any:
    """Reverses `dumps`."""
    cloudpickle, buffer = require_cloudpickle(), io.BytesIO(data)
    value = cloudpickle.load(buffer)
    for filename, entry in cloudpickle.load(buffer).items():
        linecache.cache.setdefault(filename, entry)
    return value
