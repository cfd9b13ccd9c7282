"""Lets a script import the modules that it has written to an overlay."""

import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder

from tf_syncdist.verification.files.overlay import FileOverlay
from tf_syncdist.verification.files.python_hooks import unhooked


def install(overlay: FileOverlay) -> None:
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _WrittenModules(overlay))


class _WrittenModules:
    """An import hook. Python's own finder bypasses the hooks of the file functions."""

    def __init__(self, overlay: FileOverlay) -> None:
        self._overlay = overlay

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        folders = [each for each in (sys.path if path is None else path) if isinstance(each, str)]
        for index, folder in enumerate(folders):
            with unhooked():
                spec = self._find_in(folder, name)
            if spec is not None:
                # A namespace package yields to a real module anywhere on the path.
                rivals = folders[:index] if spec.loader else folders
                return None if PathFinder.find_spec(name, rivals) else spec
        return None

    def _find_in(self, folder: str, name: str) -> ModuleSpec | None:
        overlay, base = self._overlay, os.path.join(folder, name.rpartition(".")[2])
        if not overlay.is_changed(folder):
            return None
        for file, locations in ((f"{base}/__init__.py", [base]), (f"{base}.py", None)):
            place = overlay.for_reading(file)
            if overlay.is_changed(file) and os.path.isfile(place):
                return importlib.util.spec_from_file_location(
                    name, place, submodule_search_locations=locations
                )
        if not (overlay.is_changed(base) and os.path.isdir(overlay.for_reading(base))):
            return None
        namespace = ModuleSpec(name, None)
        namespace.submodule_search_locations = [base]
        return namespace
