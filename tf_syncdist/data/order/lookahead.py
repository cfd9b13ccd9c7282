"""Keeps what a look at the first batch has taken from Python generators, for the first pass.

A generator may not start again when it is called, for example if it reads from a queue. So the
first pass gets the recorded elements, and then continues with the same iterator.
"""

import contextlib
import copy
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from tf_syncdist.cluster.common_seed import PythonGenerator, common_seed
from tf_syncdist.tf_internals import input_adapter


@dataclasses.dataclass(eq=False)
class _Recording:
    """One call of a generator function: what it has yielded or raised, and its iterator."""

    state: Any
    arguments: tuple
    rest: Iterator[Any]
    elements: list[Any] = dataclasses.field(default_factory=list)
    error: Exception | None = None

    def record(self) -> Iterator[Any]:
        try:
            for element in self.rest:
                # A generator may reuse its buffer.
                self.elements.append(copy.deepcopy(element))
                yield element
        except Exception as error:
            self.error = error
            raise

    def is_for(self, state: Any, arguments: tuple) -> bool:
        return state is self.state and all(map(np.array_equal, arguments, self.arguments))


class Lookahead:
    """The recorded calls of an input's generator functions."""

    def __init__(self) -> None:
        self._recordings: list[_Recording] = []
        # The global random generators that have drawn, with their states after the recording.
        self._random_states: list[tuple[PythonGenerator, list[int]]] = []
        self._replacements = contextlib.ExitStack()

    @contextlib.contextmanager
    def recording(self, states: Sequence[Any]) -> Iterator[None]:
        """Returns a context after which a pipeline's Python code seems not to have run.

        Args:
            states: The state behind each `Dataset.from_generator` in the pipeline.
        """
        self.discard()
        before = _random_states()
        with contextlib.ExitStack() as stack:
            for state in states:
                record = functools.partial(self._record, state)
                stack.enter_context(input_adapter.wrapping_generator(state, record))
            yield
        self._random_states = [pair for pair in _random_states() if pair not in before]
        _set_random_states(before)
        for state in states:
            replay = functools.partial(self._replay, state)
            self._replacements.enter_context(input_adapter.wrapping_generator(state, replay))

    def discard(self) -> None:
        """Forgets the recordings, because the first pass is over or will not be read."""
        self._replacements.close()
        self._recordings, self._random_states = [], []

    def _record(self, state: Any, function: Callable, *arguments: Any) -> Iterator[Any]:
        recording = _Recording(state, arguments, iter(function(*arguments)))
        self._recordings.append(recording)
        return recording.record()

    def _replay(self, state: Any, function: Callable, *arguments: Any) -> Iterator[Any]:
        recording = next((one for one in self._recordings if one.is_for(state, arguments)), None)
        if recording is None:
            return iter(function(*arguments))
        self._recordings.remove(recording)
        # Each generator continues, and any later call starts, after all numbers drawn so far.
        states, self._random_states = self._random_states, []
        _set_random_states(states)
        return _continued(recording)


def _continued(recording: _Recording) -> Iterator[Any]:
    elements, recording.elements = recording.elements[::-1], []
    while elements:
        yield elements.pop()
    if recording.error is not None:
        raise recording.error
    # `yield from` would close an iterator that the script shares between passes.
    for element in recording.rest:  # noqa: UP028
        yield element


def _random_states() -> list[tuple[PythonGenerator, list[int]]]:
    return [(generator, generator.get_state()) for generator in common_seed.generators]


def _set_random_states(states: Sequence[tuple[PythonGenerator, list[int]]]) -> None:
    for generator, state in states:
        generator.set_state(state)
