"""What an input needs from the controller of the worker's steps, which lives above `data/`."""

import contextlib
from typing import Any, Protocol


class StepControl(Protocol):
    """The part of `step/runtime/controller.py` that inputs use; it is documented there."""

    @property
    def input(self) -> Any: ...

    @property
    def run(self) -> int: ...

    @property
    def step(self) -> Any: ...

    @property
    def deferred(self) -> Any: ...

    @property
    def notices(self) -> Any: ...

    def up_to_date(self) -> contextlib.AbstractContextManager: ...

    def replays(self, step: int, /) -> bool: ...
