"""Keeps the random numbers that callbacks draw out of the sequence of the input's generator.

tf.data runs a Python generator ahead of training, on another thread. If a callback drew from the
same global random generators, as the chief may for a preview, the workers would shuffle
differently from then on. So the generator pauses during the script's hooks, and callbacks that draw
continue a copy of the sequence.
"""

import threading
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.cluster.common_seed import common_seed

# How long a hook waits for the generator, which may in turn be waiting for a callback.
_HOOK_WAIT_SECONDS = 30.0
# How long the generator waits for a hook, which may evaluate or upload a model.
_GENERATOR_WAIT_SECONDS = 3600.0
_END = object()

_States = list[list[int]]


class CallbackDraws:
    """Separates the draws of one `fit`'s callbacks from those of its generators.

    Args:
        warn: Called with a message for the user.

    Attributes:
        may_read_input: Whether a callback can iterate over the training dataset itself.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn, self.may_read_input = warn, False
        self._changed = threading.Condition()
        self._running = 0
        self._is_paused = self._has_given_up = False
        # The input's states during a hook.
        self._of_input: _States | None = None
        # The states at which the callbacks have left the input's sequence, and their own ones.
        self._forked_at: _States | None = None
        self._of_callbacks: _States | None = None

    def call(self, function: Callable, *arguments: Any) -> Iterator[Any]:
        """Replaces a call of the function in `Dataset.from_generator`."""
        if self._is_paused and self.may_read_input:
            return iter(function(*arguments))
        return self.pausing(iter(self._run(function, *arguments)))

    def pausing(self, elements: Iterator[Any]) -> Iterator[Any]:
        """Yields the elements, but creates none during a hook."""
        while (element := self._run(next, elements, _END)) is not _END:
            yield element

    def _run(self, function: Callable, *arguments: Any) -> Any:
        with self._changed:
            self._changed.wait_for(lambda: not self._is_paused, _GENERATOR_WAIT_SECONDS)
            self._running += 1
        try:
            return function(*arguments)
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify_all()

    def before_hook(self) -> None:
        """Call it before a hook during which the generator may be reading ahead."""
        if self._has_given_up:
            return
        with self._changed:
            self._is_paused = True
            is_idle = self._changed.wait_for(lambda: not self._running, _HOOK_WAIT_SECONDS)
        if not is_idle:
            self._has_given_up = True
            self.after_hook()
            self._warn(
                f"the input's generator has not yielded within {_HOOK_WAIT_SECONDS:g} s, so it no "
                "longer pauses during callbacks. If both draw from `random` or `numpy.random`, the "
                "workers' batches will differ; give the generator its own seeded `default_rng`"
            )
            return
        self._of_input = _states()
        if self._of_callbacks is not None:
            _set_states(self._of_callbacks)

    def after_hook(self) -> None:
        """Lets the generator continue. Does nothing outside of a hook."""
        of_input, self._of_input = self._of_input, None
        if of_input is not None and (states := _states()) != of_input:
            self._forked_at, self._of_callbacks = self._forked_at or of_input, states
            _set_states(of_input)
        with self._changed:
            self._is_paused = False
            self._changed.notify_all()

    def rejoin(self) -> None:
        """Returns to one sequence; as in one process, that of the callbacks if no other has drawn.

        Call it when the generator has ended.
        """
        self.after_hook()
        if self._of_callbacks is not None and _states() == self._forked_at:
            _set_states(self._of_callbacks)
        self._forked_at = self._of_callbacks = None


def _states() -> _States:
    return [generator.get_state() for generator in common_seed.twisters]


def _set_states(states: _States) -> None:
    for generator, state in zip(common_seed.twisters, states, strict=True):
        generator.set_state(state)
