"""Checks whether a source file still holds the code that this process has loaded from it."""

import contextlib
import importlib.util
import os
import struct
import sys
import traceback
import types
import warnings
from collections.abc import Iterator
from pathlib import Path

from tf_syncdist.tf_internals.known_code.code_objects import parts_of

# The header of a .pyc file: its flags, and the time and size of its source. See PEP 552.
_CACHE_HEADER = struct.Struct("<4xIII")


def differs_from_file(path: str, module: object) -> bool:
    """Returns whether the file at `path` is known to have changed since `module` was loaded."""
    # An imported module keeps only its functions, not the code of its top-level statements.
    is_imported = getattr(module, "__name__", "__main__") != "__main__"
    if is_imported and not sys.dont_write_bytecode and _has_outdated_cache(path):
        return True
    loaded = [code for code in _loaded_code(path, module) if code.co_filename == path]
    if not loaded:
        return False
    try:
        # The import has shown the warnings.
        with warnings.catch_warnings(action="ignore"):
            compiled = compile(Path(path).read_bytes(), path, "exec", dont_inherit=True)
    except OSError, SyntaxError, ValueError:
        return True
    return not set(parts_of(compiled)).issuperset(loaded)


def _loaded_code(path: str, module: object) -> Iterator[types.CodeType]:
    yield from (frame.f_code for frame, _ in traceback.walk_stack(None))
    namespace = dict(getattr(module, "__dict__", {}))
    for value in namespace.values():
        # `isinstance` would trigger the imports of lazy objects.
        members = list(vars(value).values()) if issubclass(type(value), type) else [value]
        yield from (member.__code__ for member in members if type(member) is types.FunctionType)


def _has_outdated_cache(path: str) -> bool:
    """Returns whether a file was saved after the import that has written its bytecode cache."""
    cache = importlib.util.cache_from_source(path)
    with contextlib.suppress(OSError, struct.error):
        is_hash_based, *recorded = _CACHE_HEADER.unpack_from(Path(cache).read_bytes())
        source = os.stat(path)
        is_updated = not is_hash_based and os.access(os.path.dirname(cache), os.W_OK)
        return is_updated and recorded != [int(source.st_mtime), source.st_size]
    return False
