"""Tracks where a worker is in its script: the number of the `fit`, and where it starts.

Keras' `fit`, `ResumableLoop` and the simulator all drive a life cycle in the same way:

    with lifecycle.fitting(outcome) as fit:
        for epoch in ...:                    # from `fit.start`; none if it has a `fit.result`
            lifecycle.begin_epoch(fit, epoch)
            for step in ...:                 # until `fit.decisions.stopped`
                fit.decisions.after_step()
            fit.decisions.after_epoch()
        lifecycle.end_training(fit)

This module has the life cycles of a single worker and of an asynchronous job. That of a synchronous
job is in `sync_lifecycle.py`. Neither imports TensorFlow.
"""

import contextlib
import dataclasses
import enum
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from tf_syncdist.control import fit_progress
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.decisions import LocalDecisions
from tf_syncdist.worker.script_collectives import ScriptCollectives, ScriptPhase
from tf_syncdist.worker.script_ending import last_line

FitResult = dict[str, Any]
"""Everything that a completed `fit` has changed, as a tree of values."""


class StartKind(enum.Enum):
    FRESH = "The workers start this `fit` together."
    RESUMED = "They start it together, from a checkpoint."
    REJOINING = "This worker joins the others in the middle of it."
    COMPLETED = "The job has completed it without this process."


@dataclasses.dataclass(frozen=True)
class FitStart:
    """Where a worker starts: in `epoch`, of which a checkpoint contains `step` steps.

    If it rejoins, `latest_fit` also counts the calls that callbacks have made in earlier epochs.
    """

    kind: StartKind = StartKind.FRESH
    epoch: int = 0
    step: int = 0
    latest_fit: int = 0

    @classmethod
    def rejoining(cls, begun: pb.EpochBegun) -> FitStart:
        return cls(StartKind.REJOINING, begun.epoch, latest_fit=begun.latest_fit)

    @property
    def is_late(self) -> bool:
        return self.kind in (StartKind.REJOINING, StartKind.COMPLETED)

    def steps_done(self, epoch: int) -> int:
        return self.step if epoch == self.epoch else 0


class ResultOwner(Protocol):
    """The model, callbacks and input of a `fit`."""

    @property
    def has_missed_epochs(self) -> bool:
        """Whether the callbacks have not seen all epochs, nor received a peer's state."""

    def capture(self) -> FitResult: ...

    def restore(self, result: FitResult) -> None:
        """Applies a result. It may be called again with the same result."""


@dataclasses.dataclass(eq=False)
class Fit:
    """One `fit` call, or one loop of a `ResumableLoop`.

    Attributes:
        number: The same on all workers; the first is 1.
        owner: Captures and restores the result.
        decisions: Decides where it stops and saves.
        outer: The `fit` whose callback has made this call, if any.
        start: Where this worker starts.
        begun: Its current epoch, in a job of several workers.
        result: The result from a peer or a checkpoint, if it replaces this worker's own.
        leader: The worker that writes the callbacks' files and logs warnings: the lowest one that
            took part in the start.
        attachment: A small value of the driver. At the end, the lowest worker's replaces it.
        is_staggered: Whether worker 0 was late for it, or this worker has ended it after the job.
            Another worker may then write the same files, for this or a different `fit`.
    """

    number: int
    owner: ResultOwner
    decisions: LocalDecisions
    outer: Fit | None = None
    start: FitStart = FitStart()
    begun: pb.EpochBegun | None = None
    result: FitResult | None = None
    leader: int = 0
    attachment: Any = None
    is_staggered: bool = False

    def resume(self, epoch: int, step: int) -> None:
        """Moves the start to the position of a checkpoint, unless the job has passed that epoch."""
        if not self.start.is_late:
            self.start = FitStart(StartKind.RESUMED, epoch, step)
        elif self.start.epoch == epoch:
            self.start = dataclasses.replace(self.start, step=step)

    def enclosing_epochs(self) -> Iterator[pb.EpochBegun]:
        if self.outer is not None:
            yield from self.outer.enclosing_epochs()
            yield self.outer.begun or pb.EpochBegun(fit=self.outer.number)

    def apply_result(self) -> None:
        if self.result is not None:
            self.owner.restore(self.result)


class FitLifecycle:
    """The life cycle of a single worker, and the base of the others.

    Attributes:
        number: The number of the latest `fit`; 0 before the first.
        current: The `fit` in progress.
        last_error: The type of the exception that ended the latest `fit`, if one did.
        last_failed: The number of the latest `fit` that an exception has ended; 0 if none.
    """

    def __init__(self) -> None:
        self.number = self.last_failed = 0
        self.current: Fit | None = None
        self.last_error: type[BaseException] | None = None

    @contextlib.contextmanager
    def fitting(self, owner: ResultOwner, label: Callable[[], int] = int) -> Iterator[Fit]:
        """Returns the context of one `fit`. At its end, the owner holds the job's result.

        Args:
            owner: Captures and restores the result.
            label: Returns a hash by which a restarted worker recognizes this call, or 0.
        """
        self.recover()
        self.number = self._next_number(label)
        # A callback may call `fit` on another model.
        outer, self.last_error = self.current, None
        self.current = fit = Fit(self.number, owner, self._new_decisions(), outer)
        try:
            with self._running(fit):
                yield fit
        except BaseException as error:
            self.last_error, self.last_failed = type(error), fit.number
            # The script may catch the exception, and finish normally.
            last_line.watch()
            raise
        finally:
            self.current = outer

    def recover(self) -> None:
        """Rejoins the other workers if the last `fit` has failed; call it before any exchange."""

    def _next_number(self, label: Callable[[], int]) -> int:
        return self.number + 1

    def _new_decisions(self) -> LocalDecisions:
        return LocalDecisions()

    @contextlib.contextmanager
    def _running(self, fit: Fit) -> Iterator[None]:
        yield
        fit.apply_result()

    def begin_epoch(self, fit: Fit, epoch: int) -> None:
        """Call it before the script's own code for that epoch."""

    def end_training(self, fit: Fit) -> None:
        """Call it after the last epoch, before the script's own code for the end of training."""
        fit.apply_result()


class _CountsSteps(Protocol):
    @property
    def run(self) -> int: ...


class JobLifecycle(FitLifecycle):
    """Also publishes each epoch, and numbers the script's collectives by their place in it."""

    def __init__(self, session: Session, steps: _CountsSteps, script: ScriptCollectives) -> None:
        super().__init__()
        self.script = script
        self._session, self._steps = session, steps

    @contextlib.contextmanager
    def _in_sections(self, fit: Fit) -> Iterator[None]:
        self.script.begin_section(fit.number, ScriptPhase.TRAIN_BEGIN)
        try:
            yield
        finally:
            self.script.begin_section(fit.number, ScriptPhase.OUTSIDE_FIT)

    def begin_epoch(self, fit: Fit, epoch: int) -> None:
        self.script.begin_section(fit.number, ScriptPhase.EPOCH, epoch)
        self._skip_to_fit(fit.start.latest_fit)
        fit.begun = pb.EpochBegun(
            fit=fit.number, epoch=epoch, step=self._steps.run, latest_fit=self.number
        )
        begun = pb.EpochBegun(enclosing=fit.enclosing_epochs())
        begun.MergeFrom(fit.begun)
        self._session.ends.report_epoch(begun)

    def _skip_to_fit(self, number: int) -> None:
        """Counts the calls of `fit` that callbacks have made in epochs that this worker skips."""
        self.number = max(self.number, number)

    def end_training(self, fit: Fit) -> None:
        super().end_training(fit)
        self.script.begin_section(fit.number, ScriptPhase.TRAIN_END)


class AsyncLifecycle(JobLifecycle):
    """The life cycle of a worker that trains at its own pace. Its `fit` has no common result.

    Attributes:
        rejoined_at: The job's epoch when this process replaced an earlier one.
    """

    def __init__(self, session: Session, steps: _CountsSteps, script: ScriptCollectives) -> None:
        super().__init__(session, steps, script)
        self.rejoined_at = session.came_again

    @property
    def is_fit_past(self) -> bool:
        return self.current is not None and self.current.start.kind is StartKind.COMPLETED

    @contextlib.contextmanager
    def _running(self, fit: Fit) -> Iterator[None]:
        job = self.rejoined_at
        if job is not None and fit_progress.has_left(job, fit.number):
            fit.start = FitStart(StartKind.COMPLETED)
        elif job is not None and (begun := fit_progress.epoch_of(job, fit.number)) is not None:
            fit.start = FitStart.rejoining(begun)
        with self._in_sections(fit):
            yield
