"""Tells at exit how the script has ended, as far as Python reveals it."""

import functools
import signal
import sys
import traceback

from tf_syncdist.cluster.departures import Ending, is_error_status
from tf_syncdist.errors import CollectiveError, NonFiniteGradientError, SyncDistError
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# The IDs of `sys.monitoring` that are not reserved for debuggers, profilers and the like.
_TOOL_IDS = (4, 3)


class LastLine:
    """Tells how the script's code has ended, because exit handlers see no `SystemExit`."""

    def __init__(self) -> None:
        self._is_watching = self._has_returned = False
        self._exit_fault = pb.UNKNOWN_STATUS

    def watch(self) -> None:
        """Must be called while the script runs, on its main thread."""
        if self._is_watching:
            return
        self._is_watching = True
        monitoring = sys.monitoring
        frames = (f for f, _ in traceback.walk_stack(None) if f.f_code.co_name == "<module>")
        script = next((f.f_code for f in frames if f.f_globals.get("__name__") == "__main__"), None)
        tool = next((tool for tool in _TOOL_IDS if monitoring.get_tool(tool) is None), None)
        if script is not None and tool is not None:
            monitoring.use_tool_id(tool, "tf_syncdist")
            monitoring.register_callback(tool, monitoring.events.PY_RETURN, self._on_return)
            monitoring.set_local_events(tool, script, monitoring.events.PY_RETURN)
            # This event exists only for all code at once, but costs nothing without an exception.
            on_unwind = functools.partial(self._on_unwind, script)
            monitoring.register_callback(tool, monitoring.events.PY_UNWIND, on_unwind)
            monitoring.set_events(tool, monitoring.events.PY_UNWIND)

    def _on_return(self, *_: object) -> None:
        self._has_returned = True

    def _on_unwind(self, script: object, code: object, _: int, error: BaseException) -> None:
        if code is script and (is_clean_exit(error) or is_failing_exit(error)):
            self._exit_fault = pb.NO_FAULT if is_clean_exit(error) else pb.SCRIPT_ERROR

    @property
    def fault(self) -> pb.Fault:
        """What is known of the exit status."""
        return pb.NO_FAULT if self.is_reached else self._exit_fault

    @property
    def is_reached(self) -> bool:
        """`False` while the script runs, after `SystemExit`, and if that is unknown."""
        return self._has_returned


last_line = LastLine()


def classify(
    uncaught: type[BaseException] | None, in_last_fit: type[BaseException] | None, has_run_out: bool
) -> Ending:
    """Returns the ending of a script that no signal has interrupted.

    Args:
        uncaught: The type of the exception that has ended the script, unless it is `SystemExit`.
        in_last_fit: The type of the exception that has ended its last `fit`.
        has_run_out: See `LastLine.is_reached`.
    """
    if any(kind is not None and not is_of_script(kind) for kind in (uncaught, in_last_fit)):
        return Ending.INTERRUPTED
    if uncaught is not None:
        return Ending.RAISED if in_last_fit is None else Ending.INTERRUPTED
    if has_run_out:
        return Ending.RETURNED
    return Ending.EXITED if in_last_fit is None else Ending.EXITED_AFTER_FAILED_FIT


def is_of_script(kind: type[BaseException]) -> bool:
    """Returns whether an exception stems from the user's script, not from the job or a signal.

    Non-finite gradients and mismatched collectives count as such errors.
    """
    if issubclass(kind, SyncDistError):
        return issubclass(kind, CollectiveError | NonFiniteGradientError)
    return issubclass(kind, Exception)


def is_clean_exit(error: BaseException) -> bool:
    """Returns whether the script has chosen to end with status 0."""
    return isinstance(error, SystemExit) and not (_status_of(error) or is_preemption(error))


def is_failing_exit(error: BaseException) -> bool:
    """Returns whether the script has chosen to end with an error."""
    is_error = isinstance(error, SystemExit) and is_error_status(_status_of(error))
    return is_error and not is_preemption(error)


def is_preemption(error: BaseException) -> bool:
    """Returns whether an exception comes from a handler of SIGTERM, such as the script's own."""
    handler = signal.getsignal(signal.SIGTERM)
    code = getattr(getattr(handler, "func", handler), "__code__", None)
    return any(frame.f_code is code for frame, _ in traceback.walk_tb(error.__traceback__))


def _status_of(error: SystemExit) -> int:
    # Python prints any other value, such as a message, and exits with 1.
    return error.code % 256 if isinstance(error.code, int) else int(error.code is not None)
