"""Keeps the training input of a `fit` at the job's position, from epoch to epoch."""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.balancing.proportions import holders
from tf_syncdist.checkpoints.checkpointer import TrainingState
from tf_syncdist.data import input_warnings
from tf_syncdist.data.call_input import OrderedPyDataset
from tf_syncdist.data.order.input_order import SELECTION, InputMarks, InputPosition, PassEnd
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.tf_internals import epoch_iterators, py_dataset_readers, variables
from tf_syncdist.worker.fit_lifecycle import Fit
from tf_syncdist.worker.worker import Worker


class FitPosition:
    """The part of positioning that needs the events of `fit`; `data/seeker.py` does the rest."""

    def __init__(self, worker: Worker, call: KerasCall, fit: Fit) -> None:
        self._worker, self._call, self._fit = worker, call, fit
        # The shares of the later epochs whose length has been compared with the input's.
        self._compared_shares: set[tuple[int, ...]] = set()
        self._selecting: list[tf.Variable] = []

    @property
    def _marks(self) -> InputMarks:
        return InputMarks() if self._call.order is None else self._call.order.marks

    def record_curriculum(self, state: TrainingState) -> None:
        """Keeps the values that callbacks give the input, for a process that has missed epochs."""
        data, order = self._call.py_dataset, self._call.order
        if order is None:
            return
        trained = {id(variable.value) for variable in state.trainee.existing_variables()}
        self._selecting = [one for one in order.selecting_variables if id(one) not in trained]
        if data is not None and (values := state.attributes.hook_values(data.dataset)):
            data.around_hook = functools.partial(values.as_in_first_call, order.journal)

    def begin_epoch(self, epoch: int, batches_per_step: int) -> None:
        call = self._call
        data, completed = call.py_dataset, epoch - call.first_epoch
        is_first = completed == call.input_start.epochs
        self._share_selection(epoch)
        if is_first:
            call.replay_validations(range(call.first_epoch, epoch))
        if data is not None:
            self._position_py_dataset(data, epoch, batches_per_step, is_first)
        elif not is_first:
            self._follow_new_pass(completed)
        elif call.has_torch_loader and call.epoch_iterator is not None:
            epoch_iterators.count_missed_epochs(call.epoch_iterator, completed)
        elif call.can_seek and not call.input_start.is_resumed and call.continues_generator:
            self._worker.say_once(input_warnings.ENDLESS_GENERATOR)
        has_own_end = call.has_own_batches or (call.order and call.order.reads_own_data)
        if has_own_end and call.epoch_iterator is not None:
            self._begin_own_batches(epoch)
        if is_first and self._discovers_length:
            self._marks.refresh()
            epoch_iterators.continue_count(call.epoch_iterator, self._marks.pass_end.steps)

    def _share_selection(self, epoch: int) -> None:
        """A late worker opens its input before it receives the state of a curriculum's callback."""
        order = self._call.order
        if order is None or not self._selecting:
            return
        if self._fit.start.is_late and (values := order.journal.earlier(SELECTION, epoch)):
            variables.assign(self._selecting, values)
        order.journal.record(SELECTION, epoch, [*map(np.array, variables.read(self._selecting))])

    def _begin_own_batches(self, epoch: int) -> None:
        call, say_once = self._call, self._worker.say_once
        agreed = epoch_iterators.dataset_of(call.epoch_iterator).agreed
        if agreed is None:
            return
        agreed.sizes.begin_epoch(epoch, self._fit.start.steps_done(epoch))
        if not agreed.sizes.ends_epochs:
            return
        end_epoch = epoch_iterators.read_until_told(call.epoch_iterator)
        has_length = isinstance(call.data, tf.data.Dataset) and not self._fit.start.is_late
        has_length &= call.has_own_batches
        batches = int(call.data.cardinality()) if has_length else -1
        is_first = epoch == call.first_epoch

        def on_last_step(steps: int) -> None:
            end_epoch()
            if (is_first or self._has_new_shares()) and 0 <= batches != steps:
                say_once(input_warnings.other_steps(steps, batches))

        agreed.on_last_step = on_last_step

    def _has_new_shares(self) -> bool:
        """Returns whether a later epoch is the first with its shares that has lost no worker."""
        session, count = self._worker.session, self._worker.role.num_workers
        shares = session.worker_shares
        # The loss of a worker may change an epoch, and has its own message.
        if (
            shares in self._compared_shares
            or not {*holders(shares, count)} <= session.job_state.members
        ):
            return False
        self._compared_shares.add(shares)
        return True

    def _position_py_dataset(
        self, data: OrderedPyDataset, epoch: int, batches_per_step: int, is_first: bool
    ) -> None:
        worker, call = self._worker, self._call
        steps = call.steps_in_epoch
        batches = steps and steps * batches_per_step
        if is_first:
            data.replay_epochs(range(call.first_epoch, epoch), batches)
        data.begin_epoch(epoch, batches)
        py_dataset_readers.read_with(call.epoch_iterator, data.read)
        if data.has_own_reader:
            py_dataset_readers.end_reader(call.epoch_iterator)
        if data.window is not None:
            steps = min(data.window.steps, data.num_batches)
            py_dataset_readers.end_reader_after(call.epoch_iterator, steps)
        if not (is_first and call.input_start.is_resumed) or data.resume():
            return
        if not (call.has_own_batches or (call.order and call.order.restores_own_generators)):
            worker.say_once(
                "the resumed position in the input may not be exact, because the `PyDataset` uses "
                "its own random generator, whose state is not in the backup"
            )

    def _follow_new_pass(self, completed: int) -> None:
        """Reopens the input if the job starts a new pass with this epoch."""
        marks, iterator = self._marks, self._call.epoch_iterator
        marks.refresh()
        if marks.origin.steps and marks.origin == self._position_after(completed):
            dataset = epoch_iterators.dataset_of(iterator)
            dataset.restart_after(completed)
            epoch_iterators.replace_dataset(iterator, dataset, is_in_epoch=False)

    @property
    def _seeker(self) -> Any:
        iterator = self._call.epoch_iterator
        dataset = None if iterator is None else epoch_iterators.dataset_of(iterator)
        return getattr(dataset, "seeker", None)

    @property
    def _discovers_length(self) -> bool:
        return self._seeker is not None and self._seeker.discovers_length

    def _position_after(self, epochs: int) -> InputPosition | None:
        return None if self._seeker is None else self._seeker.position_after(epochs)[0]

    def after_batch_begin(self, batch: int) -> None:
        data = self._call.py_dataset
        if data is not None and data.has_own_reader and self._worker.has_rounds:
            data.batches.begin_step(batch, self._worker.controller.run)
        if self._call.epoch_iterator is not None:
            epoch_iterators.add_missed_steps(self._call.epoch_iterator)

    def report_pass(self) -> None:
        """Reports the examples of a pass that Keras has ended without reading past its end."""
        iterator = self._call.epoch_iterator
        passes = iterator and getattr(epoch_iterators.dataset_of(iterator), "passes", None)
        if passes and not self._call.arguments.get("steps_per_epoch"):
            passes.report_pass()

    def record_end_of_pass(self, epoch: int) -> None:
        """Records where a pass of unknown length has ended, for a resumed job or a late worker."""
        call, marks = self._call, self._marks
        if not self._discovers_length or call.model.stop_training:
            return
        steps = epoch_iterators.count_of_ended_pass(call.epoch_iterator)
        completed = epoch - call.first_epoch
        current, following = self._position_after(completed), self._position_after(completed + 1)
        assert current is not None
        is_predicted = marks.pass_end.steps and following == InputPosition(current.iterator + 1)
        if steps and not is_predicted and completed >= marks.pass_end.epochs:
            marks.record_pass_end(PassEnd(completed + 1, current.iterator + 1, steps))

    def after_batch(self) -> None:
        self._marks.publish()

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int) -> Iterator[None]:
        """Returns the context in which the workers agree on how to continue after an epoch."""
        decisions = self._fit.decisions
        decisions.wants_new_pass = self._marks.is_misaligned
        yield
        if decisions.starts_new_pass:
            position = self._position_after(epoch + 1 - self._call.first_epoch)
            if position is not None:
                self._marks.move_origin(position)
