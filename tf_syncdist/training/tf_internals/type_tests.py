"""Detects whether a script runs code that could tell a Python integer from a tensor.

Neither `isinstance` nor `type` consults the value that it tests, so the code itself is examined.
"""

import dis
import functools
import gc
import inspect
import itertools
import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

_NAMES = frozenset(
    "__class__ constant_value get_static_value getattr hasattr is_symbolic_tensor is_tensor "
    "isinstance isscalar suppress type".split()
)
# A `match` on a class, and Python 3.10's `try`.
_INSTRUCTIONS = ("MATCH_CLASS", "SETUP_FINALLY")
# Hooks that these modules call cannot change the graph. Whether they run depends on the history of
# the process, so they would make workers choose different traces.
_HOOK_CALLERS = ("_frozen_importlib", "importlib", "logging", "warnings", "weakref")


@functools.lru_cache(maxsize=1024)
def can_test_types(code: CodeType) -> bool:
    """Returns whether a function tests the type of any value, or handles exceptions."""
    instructions = [instruction.opname for instruction in dis.get_instructions(code)]
    # `try` and `with` have the same kind of handler.
    has_try = any(
        first == "PUSH_EXC_INFO" and second != "WITH_EXCEPT_START"
        for first, second in itertools.pairwise(instructions)
    )
    has_instruction = any(name in instructions for name in _INSTRUCTIONS)
    return has_try or has_instruction or not _NAMES.isdisjoint(code.co_names)


class TypeTestWatch:
    """Examines those functions of a script that run on this thread between `start` and `stop`.

    The functions that are running when the watch is created are exempt. So are finalizers, import
    hooks and log handlers.

    Args:
        is_script: Returns whether the module with a given name belongs to the script.
        on_test: Called if one of the functions can test a type.
    """

    def __init__(self, is_script: Callable[[str], bool], on_test: Callable[[], None]) -> None:
        self._is_script, self._on_test = functools.cache(is_script), on_test
        self._outer_frames = set(_running_frames())
        self._is_started = self._was_collecting = False

    def start(self) -> None:
        if self._is_started:
            return
        if sys.getprofile() is not None:
            # The user's profiler must keep running.
            self._on_test()
            return
        for frame in set(_running_frames()) - self._outer_frames:
            self._examine(frame, "call", None)
        # The collector would run the clean-up code of arbitrary objects on this thread.
        self._is_started, self._was_collecting = True, gc.isenabled()
        gc.disable()
        sys.setprofile(self._examine)

    def stop(self) -> None:
        self._outer_frames.clear()
        if self._is_started:
            sys.setprofile(None)
        if self._was_collecting:
            gc.enable()

    def _examine(self, frame: FrameType, event: str, _: Any) -> None:
        if event == "call" and self._is_script(frame.f_globals.get("__name__", "")):
            if can_test_types(frame.f_code) and not self._is_in_hook():
                self._on_test()

    def _is_in_hook(self) -> bool:
        return any(
            frame.f_code.co_name == "__del__"
            or frame.f_globals.get("__name__", "").partition(".")[0] in _HOOK_CALLERS
            for frame in set(_running_frames()) - self._outer_frames
        )


def _running_frames() -> list[FrameType]:
    frames, frame = [], inspect.currentframe()
    while frame is not None and (frame := frame.f_back):
        frames.append(frame)
    return frames
