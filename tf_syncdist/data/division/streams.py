"""Gives deferred functions random numbers that no other worker draws."""

import enum

import tensorflow as tf

from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction, shift_seeds

# Keep the seeds of different call sites, workers and inputs apart.
_SEED_DISTANCE = 1_000_003
_MAX_WORKERS = 1024


class CallSite(enum.IntEnum):
    """Where a deferred function is called. The sites run concurrently, so they share no state."""

    OWN_ROWS = 0
    BEFORE_BUFFER = 1
    IN_STEP = 2


class RandomStreams:
    """Copies seeded functions with seeds and generator states of one worker's own.

    All functions get the same shift, so functions that shared a seed still do. Unseeded operations
    need no change: the operating system seeds them differently on each worker.

    Args:
        worker: The index of this worker.
        number: The number of the input, so that a second `fit` draws other numbers than the first.
    """

    def __init__(self, worker: int, number: int = 0) -> None:
        self._first_stream = (number * _MAX_WORKERS + worker) * len(CallSite)
        self._functions: dict[tuple[DatasetFunction, CallSite], DatasetFunction] = {}
        self._states: dict[tuple[int, CallSite], tf.Variable] = {}

    @property
    def states(self) -> list[tf.Variable]:
        """This worker's copies of the states of random generators."""
        return list(self._states.values())

    def own(self, function: DatasetFunction, site: CallSite) -> DatasetFunction:
        """Returns a dataset function with random seeds unique to this worker and call site."""
        if not function.is_seeded:
            return function
        if (function, site) not in self._functions:
            shift = (self._first_stream + site) * _SEED_DISTANCE
            with tf.init_scope():
                states = [self._state(state, site, shift) for state in function.generator_states]
                self._functions[function, site] = function.edited(shift_seeds(shift), states)
        return self._functions[function, site]

    def _state(self, state: tf.Variable, site: CallSite, shift: int) -> tf.Variable:
        """Returns this worker's copy of a generator's state, which all its users share."""
        if (id(state), site) not in self._states:
            with tf.device("/CPU:0"):
                value = tf.cast(tf.cast(state, tf.int64) + shift, state.dtype)
                self._states[id(state), site] = variable_adapter.plain_variable(
                    value, trainable=False
                )
        return self._states[id(state), site]
