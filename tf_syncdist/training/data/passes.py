"""Numbers the passes over a distributed input, and starts each one in the common order."""

import functools
from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.training.data.batches.fingerprints import InputCheck
from tf_syncdist.training.data.batches.rotation import Rotation
from tf_syncdist.training.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.training.tf_internals.datasets import lifetime

_NO_CHECKPOINT = (
    "An iterator over a distributed dataset cannot be saved in a `tf.train.Checkpoint`, because "
    "its position is agreed between the workers. Save the number of steps instead, and `skip` that "
    "many batches when you resume. With `fit`, use `tf_syncdist.callbacks.BackupAndRestore`."
)


class Passes:
    """Creates the iterators of one distributed input.

    Workers must give a pass the same number although they may create different numbers of
    iterators: Keras creates some that it never reads, and one worker may preview a batch. So an
    iterator counts as a pass only if a step was done with it, or if it was read to its end.

    Args:
        pipeline: Builds the dataset of each pass.
        count_steps: Returns how many steps the worker has done.
        check: Compares the workers' batches.
        creates_own: Whether each worker creates only its own batches of a `PyDataset`.
        can_checkpoint: Whether an iterator has no state outside of TensorFlow.
        rotation: Shifts the workers' pieces in each pass.
    """

    def __init__(
        self,
        pipeline: OrderedPipeline,
        count_steps: Callable[[], int],
        check: InputCheck | None = None,
        creates_own: bool = False,
        can_checkpoint: bool = False,
        rotation: Rotation | None = None,
    ) -> None:
        self._rotation = rotation
        self._pipeline = pipeline
        self._count_steps = count_steps
        self._check = check
        self._creates_own = creates_own
        self._why_no_checkpoint = "" if can_checkpoint else _NO_CHECKPOINT
        self._number = 0
        # Identifies the latest iterator; the step at which it was created; whether it has ended.
        self._token = 0
        self._first_step: int | None = None
        self._is_exhausted = False
        # The last pass that is known to have been read.
        self._last_read: int | None = None

    def advance(self, missed: int = 0) -> None:
        """Moves on to the next pass over the data if this one was read, skipping `missed` more."""
        has_steps = self._first_step not in (None, self._count_steps())
        self._number += missed + (has_steps or self._is_exhausted)
        self._first_step, self._is_exhausted = None, False
        self._token += 1
        self._pipeline.order.end_python_pass()

    def mark_used(self) -> None:
        """Counts the current pass over the data as read, even if a resume left no step in it."""
        self._is_exhausted = True

    def iterate(
        self,
        dataset: tf.data.Dataset,
        finish: Callable[[tf.data.Dataset], tf.data.Dataset],
        is_read: bool,
    ) -> tf.data.Iterator:
        """Returns an iterator over the current pass.

        Args:
            dataset: This worker's share of the pipeline.
            finish: Adds the last transformations to the dataset of the pass.
            is_read: Whether the iterator is certain to be read.
        """
        if not tf.executing_eagerly():
            return iter(finish(self._emit_next_pass(dataset)))
        return lifetime.iterate(
            finish(self._open(dataset, is_read)),
            functools.partial(self._on_end, self._token, is_exhausted=True),
            functools.partial(self._on_end, self._token, is_exhausted=False),
            self._why_no_checkpoint,
        )

    def _open(self, dataset: tf.data.Dataset, is_read: bool = False) -> tf.data.Dataset:
        self._first_step = self._count_steps()
        if self._check is not None:
            self._check.begin_pass(self._number)
        if self._rotation is not None:
            self._rotation.begin_pass(self._number)
        self._pipeline.order.begin_python_pass(self._number, self._creates_own)
        follows_read_pass = self._last_read == self._number - 1
        self._last_read = self._number if is_read else None
        return self._pipeline.for_pass(dataset, self._number, follows_read_pass)

    def _on_end(self, token: int, is_exhausted: bool) -> None:
        if token == self._token:
            if is_exhausted:
                self._is_exhausted, self._last_read = True, self._number
            self._pipeline.order.end_python_pass()

    def _emit_next_pass(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Adds graph ops that start a new data pass whenever a `tf.function` iterates."""

        def next_pass() -> tf.Tensor:
            self.advance()
            opened = self._open(dataset)
            self._is_exhausted = True
            return tf.data.experimental.to_variant(opened)

        with tf.device("/CPU:0"):
            variant = tf.ensure_shape(tf.py_function(next_pass, [], tf.variant), ())
        return tf.data.experimental.from_variant(variant, dataset.element_spec)
