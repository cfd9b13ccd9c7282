"""Gives the random generators of every replica another state, so that dropout differs.

Worker 0's first replica keeps the user's seeds, so its initial weights are plain Keras'.
"""

import hashlib
import weakref
from collections.abc import Iterable

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals.variables import (
    VariableRegistry,
    is_own_random_state,
    is_random_state,
)


class Seeds:
    """Remembers which generators have got a state of their own."""

    def __init__(self, registry: VariableRegistry, worker: int) -> None:
        self._registry = registry
        self._worker = worker
        self._outside: dict[int, tf.Variable] = {}
        self._folded: dict[int, tuple[weakref.ref, int]] = {}

    def fold(self, used: Iterable[tf.Variable] = ()) -> None:
        """Changes the states of generators that are new or newly loaded, also of those in use."""
        self._outside |= {
            id(v): v for v in used if is_random_state(v) and not self._registry.knows(v)
        }
        with tf.init_scope():
            for variable in (*self._registry.alive(), *self._outside.values()):
                if is_own_random_state(variable):
                    self._fold(variable_adapter.components(variable))

    def shared(self) -> list[tf.Variable]:
        """Returns the states of the generators that the current steps share among the workers."""
        states = filter(is_random_state, (*self._registry.alive(), *self._outside.values()))
        return [state for state in states if not is_own_random_state(state)]

    def accept(self, restored: Iterable[tf.Variable]) -> None:
        """Records that generators have been restored to this worker's own states."""
        for variable in filter(is_random_state, restored):
            for copy in variable_adapter.components(variable):
                self._folded[id(copy)] = (weakref.ref(copy), int(copy.numpy()[0]))

    def _fold(self, copies: tuple[tf.Variable, ...]) -> None:
        for number, copy in enumerate(copies):
            replica = self._worker * len(copies) + number
            ref, first = self._folded.get(id(copy), (lambda: None, None))
            state = copy.numpy()
            if not state.size:
                # A `tf.function` has just created it, and will be traced again once it has a value.
                continue
            # Keras' generators count in the rest of the state and keep the first number.
            if replica and (ref() is not copy or first != state[0]):
                copy.assign(other_state(state, replica))
                self._folded[id(copy)] = (weakref.ref(copy), int(copy.numpy()[0]))


def other_state(state: np.ndarray, replica: int) -> np.ndarray:
    """Returns the state of a random generator with which a replica draws other numbers."""
    digest = hashlib.blake2b(f"{state.tolist()} {replica}".encode(), digest_size=4).digest()
    changed = state.copy()
    changed[0] = int.from_bytes(digest, "little") >> 1
    return changed
