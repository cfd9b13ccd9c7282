"""Numbers the passes over a distributed input, and starts each one in the common order."""

import functools
from collections.abc import Callable, Sequence

import tensorflow as tf

from tf_syncdist.data.batches.fingerprints import InputCheck
from tf_syncdist.data.batches.rotation import Rotation
from tf_syncdist.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.tf_internals.datasets import lifetime

# A pass that replaces the rest of an iterator draws its number from this range, which no job
# reaches by counting.
_NEW_PASSES = range(2**28, 2**29)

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
        creates_own: Whether the input's Python code runs only on this worker's part.
        can_checkpoint: Whether an iterator has no state outside of TensorFlow.
        rotation: Shifts the workers' pieces in each pass.
        own_states: The states of the random generators that dividing has added to the pipeline.

    Attributes:
        order: The common order.
        number: The number of the current pass.
        on_exhausted: Called when Python code has read a pass to its end.
    """

    def __init__(
        self,
        pipeline: OrderedPipeline,
        count_steps: Callable[[], int],
        check: InputCheck | None = None,
        creates_own: bool = False,
        can_checkpoint: bool = False,
        rotation: Rotation | None = None,
        own_states: Sequence[tf.Variable] = (),
    ) -> None:
        self.order = pipeline.order
        states = [*self.order.generator_states, *own_states]
        with tf.init_scope():
            self._initial_states = [(state, state.numpy()) for state in states]
        self._has_abandoned = False
        self._rotation = rotation
        self._pipeline = pipeline
        self._count_steps = count_steps
        self._check = check
        self._creates_own = creates_own
        self._why_no_checkpoint = "" if can_checkpoint else _NO_CHECKPOINT
        self.number = 0
        self.on_exhausted: Callable[[], None] = lambda: None
        # Identifies the latest iterator; the step at which it was created; whether it has ended.
        self._token = 0
        self._first_step: int | None = None
        self._is_exhausted = False
        # The dataset's ID and the number of the last pass that was opened, and that was read.
        self._opened: tuple[int, int] | None = None
        self._last_read: tuple[int, int] | None = None

    def advance(self, missed: int = 0) -> None:
        """Moves on to the next pass over the data if this one was read, skipping `missed` more."""
        has_steps = self._first_step not in (None, self._count_steps())
        self.number += missed + (has_steps or self._is_exhausted)
        self._first_step, self._is_exhausted = None, False
        self._token += 1
        self.order.end_python_pass()

    def mark_used(self) -> None:
        """Counts the current pass over the data as read, even if a resume left no step in it."""
        self._is_exhausted = True

    def abandon_iterator(self) -> None:
        """Records that an iterator was dropped at a batch that may differ between the workers."""
        self._has_abandoned = True

    def restart(self) -> None:
        """Abandons the current iterator, and numbers the passes from 0 again."""
        self.abandon_iterator()
        self.advance()
        self.number, self._last_read = 0, None

    def release(self) -> None:
        """Ends the current pass, and drops the rewritten pipelines."""
        self.advance()
        self._pipeline.forget_rewrites()

    def open(
        self,
        dataset: tf.data.Dataset,
        is_read: bool = False,
        origin: int = 0,
        attempt: int = 0,
        keeps_numbers: bool = True,
    ) -> tf.data.Dataset:
        """Returns a dataset in the order of the current pass.

        Args:
            dataset: This worker's share of the pipeline.
            is_read: Whether exactly one iterator is certain to read the result.
            origin: If not 0, the step at which a new pass with another order replaces this one.
            attempt: Distinguishes attempts to reach a position.
            keeps_numbers: Whether the attempt numbers its batches like a worker that skips none.
        """
        if self._has_abandoned:
            self._reset_generators()
        number = self.number
        if origin:
            number = _NEW_PASSES[derive_seed(number, origin) % len(_NEW_PASSES)]
        self.order.reseed_python(number if origin else 0)
        self._first_step = self._count_steps()
        if self._check is not None:
            self._check.begin_pass(number + (0 if keeps_numbers else _NEW_PASSES.stop))
        if self._rotation is not None:
            self._rotation.begin_pass(number)
        self.order.begin_python_pass(number, self._creates_own)
        # Shuffles can only be continued from the previous pass over the same dataset.
        follows_read_pass = self._last_read == (id(dataset), number - 1)
        self._opened = (id(dataset), number) if not attempt else None
        self._last_read = self._opened if is_read else None
        return self._pipeline.for_pass(dataset, number, follows_read_pass)

    def _reset_generators(self) -> None:
        """Realigns the generators of different workers, and those for images and their masks."""
        self._has_abandoned = False
        lifetime.wait_until_freed()
        for state, value in self._initial_states:
            state.assign(value)

    def iterate(self, opened: tf.data.Dataset) -> tf.data.Iterator:
        """Returns the iterator of the current pass, over a dataset that is based on `open`."""
        return lifetime.iterate(
            opened,
            functools.partial(self._on_end, self._token, is_exhausted=True),
            functools.partial(self._on_end, self._token, is_exhausted=False),
            self._why_no_checkpoint,
        )

    def report_pass(self) -> None:
        """Lets the coordinator compare the current pass, of which no more batches will be read."""
        if self._check is not None:
            self._check.end_pass()

    def _on_end(self, token: int, is_exhausted: bool) -> None:
        if token == self._token:
            if is_exhausted:
                self._is_exhausted, self._last_read = True, self._opened
                self.report_pass()
            self.order.end_python_pass()
            if is_exhausted:
                self.on_exhausted()

    def emit_next_pass(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Adds graph ops that start a new data pass whenever a `tf.function` iterates."""

        def next_pass() -> tf.Tensor:
            self.advance()
            opened = self.open(dataset)
            self._is_exhausted = True
            return tf.data.experimental.to_variant(opened)

        with tf.device("/CPU:0"):
            variant = tf.ensure_shape(tf.py_function(next_pass, [], tf.variant), ())
        return tf.data.experimental.from_variant(variant, dataset.element_spec)
