"""Lets a worker skip the input of replayed steps, and end its input together with the others."""

from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batch_chooser import BatchChooser, Choice
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.elements import (
    after,
    map_elements,
    no_autograph,
    python_int,
    tensors_of,
)
from tf_syncdist.tf_internals.graph_analysis import graph_effects


class SkippingInput(BatchChooser):
    """Applies the decisions of a `BatchChooser` to one distributed dataset."""

    _previous: list[np.ndarray] | None = None

    def watch(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Wraps `dataset` so that replayed steps can skip input, and workers agree on its end.

        For each step, the result yields the next batch, repeats the previous one, or ends.
        """
        spec, endless = dataset.element_spec, tf.data.Dataset.counter()

        def remember(batch: Any) -> Any:
            size = rows.row_count(batch.extent) if isinstance(batch, rows.Part) else tf.constant(0)
            return after(batch, python_int(self._remember, size, *tensors_of(batch)))

        def previous(_: Any) -> Any:
            # Before the first batch, this yields empty tensors.
            return graph_effects.remembered(spec, lambda: self._previous)

        def padding(_: Any) -> Any:
            # tf.data would prefetch for a separate `map`, which has no Python call.
            return sharding.emptied(previous(_)) if self.pads_with_empty else previous(_)

        def pad_while(condition: Callable[[], bool]) -> tf.data.Dataset:
            answers = map_elements(endless, lambda _: python_int(lambda: np.int64(condition())))
            positive = answers.take_while(no_autograph(lambda answer: answer > 0))
            return map_elements(positive, padding)

        def choices(_: tf.Tensor) -> tf.data.Dataset:
            first_step = python_int(lambda: np.int64(self.begin_pass()))
            chosen = map_elements(endless, lambda i: python_int(self._choose, first_step, i))
            return chosen.take_while(no_autograph(lambda choice: choice != Choice.END))

        if self.ends:
            dataset = dataset.concatenate(pad_while(self._report_end))
        # The data may be prefetched, but the decisions may not.
        fresh = map_elements(dataset.prefetch(1), remember)
        if self.ends:
            fresh = fresh.concatenate(pad_while(self._continues))
        watched = sharding.choose(
            [fresh, map_elements(endless, previous)],
            tf.data.Dataset.range(1).flat_map(no_autograph(choices)),
        )
        # A prefetched decision could deadlock: a worker without input waits for the workers that
        # have passed the last step, and those wait for this worker.
        options = tf.data.Options()
        options.experimental_optimization.inject_prefetch = False
        return watched.with_options(options)

    def _continues(self) -> bool:
        return self.go_on_without(has_read=self._previous is not None)

    def _report_end(self) -> bool:
        self.find_end()
        return False

    def _choose(self, first_step: np.int64, index: np.int64) -> np.int64:
        return np.int64(self.choose(int(first_step), int(index), self._previous is not None))

    def _remember(self, size: np.int64, *arrays: np.ndarray) -> np.int64:
        self.count(int(size))
        self.take()
        self._previous = list(arrays)
        return np.int64(0)
