"""Finds the files of the script and of its project's modules, and hashes their contents.

A module belongs to the project unless it is installed. If the script itself is installed, as with
`python -m trainer`, the modules of its package do too.
"""

import functools
import hashlib
import os
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from pathlib import Path

# These may be source checkouts, and still are not the user's.
_LIBRARIES = {"keras", "tensorflow", "tf_syncdist"}
_INSTALLED = {"site-packages", "dist-packages"}
_STANDARD_LIBRARY = sysconfig.get_path("stdlib") + os.sep
# AutoGraph imports each converted function from a temporary file.
_GENERATED = "__autograph_generated_file"

_installed_packages_of_script: set[str] = set()


def is_of_project(module_name: object) -> bool:
    """Returns whether a module is the script or belongs to its project."""
    name = str(module_name)
    package, module = name.partition(".")[0], sys.modules.get(name)
    if name == "__main__" or package in _installed_packages_of_script:
        return True
    if package in _LIBRARIES or (module is None and package in sys.modules):
        return False
    path = _file_of(module)
    # A module that is not in `sys.modules` stems from `exec` or from another process.
    return module is None or (bool(path) and not is_installed(path))


@functools.cache
def is_installed(path: str) -> bool:
    return path.startswith(_STANDARD_LIBRARY) or not _INSTALLED.isdisjoint(path.split(os.sep))


def add_installed_script(module_names: Iterable[str]) -> None:
    """Makes the installed packages of these modules count as the project."""
    _installed_packages_of_script.update(set(map(_package_of, module_names)) - _LIBRARIES)


def of_program() -> dict[str, str]:
    """Returns the file of each module that the user has written, by the module's name."""
    found = {name: path for name, path in imported() if not name.startswith(_GENERATED)}
    if (package := _package_of("__main__")) not in _LIBRARIES:
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] == package and (path := _file_of(module)):
                found[name] = path
    return found


@functools.cache
def content_hash(path: str) -> int:
    """Hashes a file once, because later edits do not affect the running code; 0 if unreadable."""
    try:
        content = Path(path).read_bytes()
    except OSError:
        return 0
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little")


def imported() -> Iterator[tuple[str, str]]:
    """Yields the name and the file of each module of the project that has been imported."""
    for name, module in list(sys.modules.items()):
        # `multiprocessing` adds an alias of the script, and `tf_syncdist.run` has its own script.
        is_own = name != "__mp_main__" and is_of_project(name)
        if is_own and (path := _file_of(module)) and _package_of(name) not in _LIBRARIES:
            yield name, path


def _package_of(name: str) -> str:
    spec = getattr(sys.modules.get(name), "__spec__", None)
    return (name if spec is None else spec.name).partition(".")[0]


def _file_of(module: object) -> str:
    """Returns a module's file without triggering a lazy module's import."""
    try:
        path = object.__getattribute__(module, "__dict__").get("__file__")
    except AttributeError:
        return ""
    return path if isinstance(path, str) else ""
