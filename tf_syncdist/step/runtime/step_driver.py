"""What the controller's components need of the controller, which imports them."""

import contextlib
from typing import Any, Protocol

from tf_syncdist.errors import SyncDistError
from tf_syncdist.step.runtime.interfaces import VariableStore
from tf_syncdist.step.runtime.step_machine import Event, Step


class IncompleteRound(SyncDistError, StopIteration):
    """Ends a step's graph before its update; see `repeats.py`.

    TensorFlow logs a traceback for any other exception than a `StopIteration`.
    """

    def __init__(self) -> None:
        super().__init__(
            "A round of `fit` has lacked a worker's examples, and a callback has taken a step of "
            "its own before `fit` could repeat that round. Restart the job, and pass "
            "`propagation=FifoPropagation()` to the strategy."
        )


class StepDriver(Protocol):
    """`RunController` documents these members."""

    step: Step
    error: BaseException | None

    def handle(self, event: Event) -> Step: ...

    def up_to_date(self) -> contextlib.AbstractContextManager[VariableStore]: ...


class remember_first_error:
    """Remembers an error that TensorFlow would otherwise bury in one of its own."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner

    def __enter__(self) -> None:
        if self._owner.error is not None:
            raise self._owner.error

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and self._owner.error is None:
            self._owner.error = error
