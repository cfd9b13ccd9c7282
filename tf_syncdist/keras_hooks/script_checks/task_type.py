"""Warns if a script looks for a `chief` task in a job that has none, and so may save nothing."""

import sys
from collections.abc import Callable
from typing import Any

_CHIEF_TYPES = ("chief", "master")
_LIBRARIES = ("keras", "tensorflow", "tf_keras", "tf_syncdist")


class WatchedTaskType(str):
    """Worker 0's task type, which calls `warn` when the script compares it with that of a chief."""

    warn: Callable[[str], None]

    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        self._check(other)
        return str(self) == other

    def __ne__(self, other: object) -> bool:
        self._check(other)
        return str(self) != other

    def __reduce__(self) -> tuple:
        return str, (str(self),)

    def _check(self, other: object) -> None:
        package = sys._getframe(2).f_globals.get("__name__", "").split(".")[0]
        if type(other) is str and other in _CHIEF_TYPES and package not in _LIBRARIES:
            self.warn(
                f"the script compares `task_type` with {other!r}, but this job has only `worker` "
                "tasks. To choose the worker that saves, use `strategy.is_chief`"
            )


def watch(resolver: Any, warn: Callable[[str], None]) -> None:
    """Watches the task type of worker 0's cluster resolver, unless that worker is a chief task."""
    if resolver.task_type == "worker":
        watched = WatchedTaskType(resolver.task_type)
        watched.warn = warn
        resolver.task_type = watched
