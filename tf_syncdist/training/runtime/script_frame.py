"""Tells at exit whether the script has run its last line.

Python shows neither a `SystemExit` nor its status to exit handlers. But a script that catches an
exception from `fit` and continues, as a search does, must not be treated like one that gives up
with `sys.exit(1)`. The script's own frame shows how it has ended.
"""

import dis
import inspect
import itertools
import traceback
import types


class ScriptFrame:
    """The top level of the script that creates this object, directly or not."""

    def __init__(self) -> None:
        self._top = next(filter(_is_top_level, _callers()), None)
        # The script's outermost function, and the line from which the top level has called it.
        self._main: types.FrameType | None = None
        self._line_of_call = 0

    def find_main(self) -> None:
        """Remembers the script's function that is running, such as the `main` of `app.run`."""
        top = self._top
        if top is not None:
            own = [*itertools.takewhile(lambda frame: frame is not top, _callers())]
            self._main, self._line_of_call = own[-1] if own else None, top.f_lineno

    @property
    def has_returned(self) -> bool:
        """False while the script runs, after an uncaught exception, and if it has given up."""
        top, main = self._top, self._main
        if top is None:
            return False
        if _last_instructions(top)[-1].opname.startswith("RETURN_"):
            return True
        # absl, click and `sys.exit(main())` raise a `SystemExit` even after a success.
        return main is not None and top.f_lineno == self._line_of_call and _has_succeeded(main)


def _has_succeeded(frame: types.FrameType) -> bool:
    """Returns whether a function has returned the constant `None` or 0."""
    *_, previous, last = _last_instructions(frame)
    value = previous if last.opname == "RETURN_VALUE" and not last.is_jump_target else last
    is_constant = value.opname in ("LOAD_CONST", "LOAD_SMALL_INT", "RETURN_CONST")
    return last.opname.startswith("RETURN_") and is_constant and repr(value.argval) in ("None", "0")


def _last_instructions(frame: types.FrameType) -> list[dis.Instruction]:
    return [each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti]


def _callers() -> list[types.FrameType]:
    """Returns the frames of the script's own code on this thread, innermost first."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return [frame for frame in frames if frame.f_globals.get("__name__") == "__main__"]


def _is_top_level(frame: types.FrameType) -> bool:
    return frame.f_code.co_name == "<module>"
