"""Checks that the installed TensorFlow and Keras work as this package expects.

An adapter fails at once if a private name that it imports has gone. Other private names would
fail silently: an attribute that is written but no longer read, or a method that is overridden but
no longer called. So the code of the module that is responsible for each must still mention it.
"""

import functools
import importlib.util
import os
import re
import types

import keras
import tensorflow as tf

from tf_syncdist.errors import UnsupportedVersionError
from tf_syncdist.tf_internals import source_adapter

# The first and the last minor version that were tested; setup.cfg has the same ranges.
TESTED = {"Keras": ((3, 12), (3, 16)), "TensorFlow": ((2, 22), (2, 22))}

_UNTESTED_VARIABLE = "TF_SYNCDIST_UNTESTED_VERSIONS"


@functools.cache
def check() -> None:
    """Checks the installed Keras and TensorFlow; after a success, further calls do nothing.

    Raises:
        UnsupportedVersionError: If a private name that this package relies on has gone, or if a
            version is untested and the user has not accepted that.
    """
    installed = {"Keras": keras.__version__, "TensorFlow": tf.__version__}
    for module, names in source_adapter.MENTIONED.items():
        library = "Keras" if module.startswith("keras.") else "TensorFlow"
        for name in sorted(set(names.split()) - _names_in(module)):
            raise UnsupportedVersionError(
                f"tf_syncdist relies on `{name}` in `{module}`, which {library} "
                f"{installed[library]} does not have. Install a supported version of {library}; "
                "see docs/versions.md."
            )
    untested = [
        f"{library} {version} (tested: {_range_of(library)})"
        for library, version in installed.items()
        if not _is_tested(library, version)
    ]
    if untested and os.environ.get(_UNTESTED_VARIABLE) != "1":
        raise UnsupportedVersionError(
            f"tf_syncdist has not been tested with {' and '.join(untested)}. It relies on their "
            "internals, so training could be silently wrong. Install a tested version. To continue "
            f"at your own risk, set {_UNTESTED_VARIABLE}=1, and check the script with "
            "`tf-syncdist verify`."
        )


def has_tested_optimizers() -> bool:
    """Returns whether the fused and sparse updates were compared with this Keras' formulas."""
    return _is_tested("Keras", keras.__version__)


def _is_tested(library: str, version: str) -> bool:
    first, last = TESTED[library]
    return first <= _minor_of(version) <= last


def _minor_of(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def _range_of(library: str) -> str:
    return " to ".join(".".join(map(str, version)) for version in dict.fromkeys(TESTED[library]))


def _names_in(module: str) -> set[str]:
    """Returns the names and strings in a module's compiled code; nothing if it does not exist."""
    try:
        spec = importlib.util.find_spec(module)
    except ImportError:
        return set()
    get_code = getattr(spec and spec.loader, "get_code", lambda _: None)
    found: set[str] = set()
    remaining = [get_code(module)]
    while remaining:
        value = remaining.pop()
        if isinstance(value, types.CodeType):
            found.update(value.co_names, value.co_freevars)
            remaining += value.co_consts
        elif isinstance(value, tuple):
            remaining += value
        elif isinstance(value, str):
            found.add(value)
    return found
