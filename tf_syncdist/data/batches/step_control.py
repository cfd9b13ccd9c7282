"""What an input needs from the controller of the worker's steps, which lives above `data/`."""

from typing import Any, Protocol


class StepControl(Protocol):
    """The part of `step/runtime/controller.py` that inputs use; it is documented there."""

    @property
    def input(self) -> Any: ...

    @property
    def run(self) -> int: ...

    @property
    def is_running(self) -> bool: ...

    def settle(self) -> None: ...

    def end_input(self) -> None: ...

    def replays(self, step: int, /) -> bool: ...

    def say_once(self, text: str, /, is_common: bool = True) -> None: ...
