"""Tells at exit whether the script has run its last line.

Python shows neither a `SystemExit` nor its status to exit handlers. But a script that catches an
exception from `fit` and continues, as a search does, must not be treated like one that gives up
with `sys.exit(1)`. The script's own frame shows how it has ended.
"""

import dis
import inspect
import types


class ScriptFrame:
    """The top level of the script that creates this object, directly or not."""

    def __init__(self) -> None:
        frame = inspect.currentframe()
        while frame is not None and not _is_top_level(frame):
            frame = frame.f_back
        self._frame = frame

    @property
    def has_returned(self) -> bool:
        """False while the script runs, and after an uncaught exception or any `sys.exit`."""
        frame = self._frame
        if frame is None:
            return False
        return dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN_")


def _is_top_level(frame: types.FrameType) -> bool:
    return frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__"
