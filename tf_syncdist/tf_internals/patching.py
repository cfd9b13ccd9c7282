"""Replaces an attribute of TensorFlow or Keras for the rest of the process.

This module is loaded together with TensorFlow, so it must not import Keras.
"""

import dataclasses
import functools
import sys
import types
from collections.abc import Callable
from typing import Any

from tf_syncdist.tf_internals.early_adapter import private

_MARK = "tf_syncdist_patch"


@dataclasses.dataclass(eq=False)
class Patch:
    """One replaced function.

    Patches are never removed, because other libraries may have wrapped them in turn.

    Attributes:
        owner: The class or module that has the function.
        name: The name of the function.
        replacement: Called instead, with the original function before its arguments.
        reason: Why no public interface does the job.
    """

    owner: Any
    name: str
    replacement: Callable[..., Any]
    reason: str

    def install(self) -> None:
        """Installs the patch, unless it is already installed, possibly under another wrapper."""
        original = private(self.owner, self.name)
        installed = patch_of(original)
        if installed is not None:
            installed.replacement = self.replacement
            return

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            return self.replacement(original, *args, **kwargs)

        # `functools.wraps` passes the mark on to a wrapper around this one.
        setattr(call, _MARK, self)
        setattr(self.owner, self.name, call)
        for module in aliases(self.owner, self.name, original):
            setattr(module, self.name, call)


def patch_of(function: Any) -> Patch | None:
    """Returns the patch that a function calls, if it is or wraps an installed one."""
    return getattr(function, _MARK, None)


def aliases(owner: Any, name: str, function: Callable) -> list[types.ModuleType]:
    """Returns Keras modules in which `name` is `function`, as after `from owner import name`."""
    if not (isinstance(owner, types.ModuleType) and owner.__name__.startswith("keras.")):
        return []
    modules = (module for key, module in list(sys.modules.items()) if key.startswith("keras."))
    return [module for module in modules if getattr(module, "__dict__", {}).get(name) is function]
