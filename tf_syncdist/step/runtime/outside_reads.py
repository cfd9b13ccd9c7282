"""Tracks the variables that are read where no hook can apply a deferred update first."""

import weakref
from collections.abc import Collection
from typing import Any


class OutsideReads:
    """The variables whose updates must not be deferred, each with the reason. Thread-safe."""

    def __init__(self) -> None:
        self._reasons: dict[int, str] = {}

    def add(self, variable: Any, why: str) -> None:
        key = id(variable)
        if key not in self._reasons:
            self._reasons[key] = why
            # A new variable may get the same `id`.
            weakref.finalize(variable, self._reasons.pop, key, None)

    def why_not_deferred(self, updated: Collection[int]) -> str:
        """Returns why an update of variables, given by `id`, cannot wait; empty if it can."""
        reasons = self._reasons.copy()
        return next((why for key, why in reasons.items() if key in updated), "")
