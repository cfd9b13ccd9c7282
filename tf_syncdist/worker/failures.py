"""Propagates an exception in one worker's `fit` to all other workers.

If the exception terminates its process, `fatal_errors.py` decides whether the others continue. A
worker therefore reports an exception only once the user's script has evidently caught it: after a
short delay, or when the script trains again. The other workers then raise it from their current
blocking call. Before the next step, all workers agree on a step number and abandon earlier steps.
"""

import contextlib
import re
import threading
from collections.abc import Callable, Iterator

from tf_syncdist.errors import RemoteError, SyncDistError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker import interrupted_steps
from tf_syncdist.worker.script_ending import is_failing_exit, is_of_script

# An uncaught exception has ended the main thread long before this.
_GRACE_SECONDS = 3.0
# These keep a `RaisedError` below `messages.MAX_ERROR_BYTES`.
_MAX_TEXT_BYTES, _MAX_CLASSES, _MAX_NAME_BYTES = 2000, 8, 200
# TensorFlow lists these before the cause of an error in a graph, and they would fill the text.
_GRAPH_FRAME = re.compile(r'^  File ".*\n\n', re.MULTILINE)

_RECOVERY = Collective("recovery from a failed fit", pb.WAIT_FOR_ALL)


class FitAborted(SyncDistError):
    """Interrupts a blocking call because `fit` has failed on another worker. Internal only."""


class FitFailures:
    """Reports this worker's exceptions, raises those of others, and recovers from both.

    Args:
        session: The worker's session.
        controller: The worker's step controller.
        forget_steps: Excludes the steps so far from metric aggregation and weight comparison.
        own_variables: Returns the variables that a failed `fit` may have left different.

    Attributes:
        first_step: The step at which the latest `fit` began.
    """

    def __init__(
        self,
        session: Session,
        controller: RunController,
        forget_steps: Callable[[], None],
        own_variables: Callable[[], interrupted_steps.OwnVariables],
    ) -> None:
        self.first_step = 0
        self._session = session
        self._controller = controller
        self._forget_steps, self._own_variables = forget_steps, own_variables
        # The `fit` from which this worker has yet to recover, and the exception that ended it.
        self._failed: tuple[int, pb.RaisedError] | None = None
        self._failed_at: tuple = ()
        self._timer: threading.Timer | None = None

    @contextlib.contextmanager
    def shared(self, fit: int, listens: bool = True) -> Iterator[None]:
        """Makes a `fit` fail on all workers if it fails on one.

        Args:
            fit: Its number.
            listens: Whether another worker's exception interrupts this worker's waits.
        """
        session = self._session
        self.first_step = self._controller.run

        def check() -> None:
            if listens and session.job_state.failure_of(fit) is not None:
                raise FitAborted(f"{FitAborted.__name__}: `fit` has failed on another worker.")

        with session.checking_in_waits(check):
            try:
                yield
            except Exception as error:
                failure = session.job_state.failure_of(fit)
                is_remote = failure is not None and is_abort(error)
                # An error of the job reaches the affected workers anyway.
                if is_remote or is_of_script(type(error)):
                    self._on_failure(fit, error)
                if failure is not None and is_remote:
                    raise rebuild(failure.error, failure.worker) from None
                raise
            except SystemExit as error:
                if is_failing_exit(error):
                    self._on_failure(fit, error)
                raise

    def _on_failure(self, fit: int, error: Exception | SystemExit) -> None:
        if self._session.has_failed:
            return
        is_in_step = self._controller.error is not None or self._controller.step.is_running
        # Workers with equal places have accumulated the same steps. An abort may undo some.
        self._failed_at = (self._controller.run, is_in_step, is_in_step and is_abort(error))
        if not is_in_step:
            # The last complete step may have deferred its update.
            with contextlib.suppress(SyncDistError):
                self._controller.deferred.settle()
        self._controller.abort()
        self._forget_steps()
        self._failed = (fit, describe(error))
        self._timer = threading.Timer(_GRACE_SECONDS, self._report_if_caught, self._failed)
        self._timer.daemon = True
        self._timer.start()

    def _report_if_caught(self, fit: int, error: pb.RaisedError) -> None:
        session = self._session
        if threading.main_thread().is_alive() and not (session.is_leaving or session.has_failed):
            session.ends.report_failure(fit, error, waits=False)

    def report(self) -> None:
        """Ends a failed `fit` on the other workers, without waiting for them."""
        if self._failed is not None:
            self._session.ends.report_failure(*self._failed, waits=True)

    def recover(self) -> None:
        """Waits for the other workers after a failed `fit`, and skips to a common step."""
        if self._failed is None:
            return
        (fit, error), self._failed = self._failed, None
        session, finished = self._session, self._session.exchanges.finished
        if self._timer is not None:
            self._timer.cancel()
        # A restarted worker repeats the exceptions of its program, but not the job's steps.
        is_restarted = self._controller.step.lag.lacks_state
        if is_restarted and session.job_state.has_left(fit):
            return
        session.ends.report_failure(fit, error, waits=True)
        if (failure := session.job_state.failure_of(fit)) is None:
            return
        if session.config.deterministic and not is_restarted:
            # The aggregator reads nothing from a worker whose gradient waits for this worker's.
            session.send_late(finished)
        # No worker has contributed to the step after the one that it was in.
        unused = max(self._controller.run, finished) + 1
        found = session.collectives.reduce(_RECOVERY.at(None, fit), [(Combination.LARGEST, unused)])
        skip_to = self._controller.start_at if is_restarted else self._controller.abandon
        skip_to(int(found.values[0]))
        self._forget_steps()
        own = None if self._controller.step.is_ahead else self._own_variables()
        interrupted_steps.undo(session, fit, failure.worker, own, self._failed_at)


def is_abort(error: BaseException) -> bool:
    """Returns whether an error is a `FitAborted`, which TensorFlow may have turned into its own."""
    return FitAborted.__name__ in _text_of(error)


def describe(error: Exception | SystemExit) -> pb.RaisedError:
    """Returns what other workers need in order to raise the same kind of exception."""
    classes = [kind for kind in type(error).__mro__ if issubclass(kind, Exception | SystemExit)]
    return pb.RaisedError(
        classes=[_shortened(_name_of(kind), _MAX_NAME_BYTES) for kind in classes[:_MAX_CLASSES]],
        text=_shortened(_GRAPH_FRAME.sub("", _text_of(error)), _MAX_TEXT_BYTES),
    )


def rebuild(error: pb.RaisedError, worker: int) -> Exception | SystemExit:
    """Recreates another worker's exception, so that the same `except` clauses catch it.

    It is an instance of a class that this process has already defined. No module is imported, and
    the constructor of that class is not called.
    """
    text = f"{error.text}\n(raised in `fit` on worker {worker})"
    if _name_of(SystemExit) in error.classes:
        return SystemExit(int(error.text) if error.text.isdecimal() else text)
    known = {_name_of(kind): kind for kind in _subclasses(Exception)}
    for base in (known[name] for name in error.classes if name in known):
        members = {"__module__": base.__module__, "message": text}
        members |= {name: getattr(Exception, name) for name in ("__init__", "__str__")}
        # Some classes cannot be subclassed, or cannot be created without their arguments.
        with contextlib.suppress(Exception):
            return type(base.__name__, (base,), members)(text)
    name = error.classes[0].rpartition(":")[2] if error.classes else "Exception"
    return RemoteError(f"{name}: {text}")


def _subclasses(kind: type) -> Iterator[type]:
    subclasses: list[type] = type.__subclasses__(kind)
    for subclass in subclasses:
        # The classes that `rebuild` has made have the names of their bases.
        if vars(subclass).get("__init__") is not Exception.__init__:
            yield subclass
            yield from _subclasses(subclass)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - a broken `__str__` must not hide the exception itself
        return ""


def _shortened(text: str, size: int) -> str:
    return text.encode(errors="replace")[:size].decode(errors="ignore")
