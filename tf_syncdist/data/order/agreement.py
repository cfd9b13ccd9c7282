"""Sends the state that determines the order of an input from worker 0 to the other workers."""

import collections
from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.data.order.input_marks import JobMarks
from tf_syncdist.data.order.input_order import (
    InputOrder,
    Inputs,
    OrderState,
    StoredOrder,
    key_of_fit,
)
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session.session import Session

_OF_WORKER_0 = Collective("input order", pb.WAIT_FOR_ALL, among=[0], pinned=3)
_OF_FIRST_WORKER = Collective("input order", pb.WAIT_FOR_NONE, pinned=3)


class OrderAgreement:
    """Creates the `InputOrder`s of one worker.

    Args:
        session: The worker's session.
        count_steps: Returns how many steps the worker has done.
        is_synchronous: Whether workers may wait for worker 0. If not, the first worker that reaches
            an input is the reference.
        slices_batches: Whether workers take different rows of a batch, rather than whole batches.
    """

    def __init__(
        self,
        session: Session,
        count_steps: Callable[[], int],
        is_synchronous: bool,
        slices_batches: bool,
    ) -> None:
        self._session = session
        self._count_steps = count_steps
        self._is_synchronous = is_synchronous
        self._slices_batches = slices_batches
        self._occurrences: collections.Counter[int] = collections.Counter()

    def for_fit(
        self, inputs: Inputs, fit: int, is_past: bool, stored: StoredOrder | None = None
    ) -> InputOrder:
        """Returns the data order (shuffle state) that all workers use in one `fit` call.

        Args:
            inputs: What it reads.
            fit: Its number.
            is_past: Whether the other workers have finished it.
            stored: Set if it has checkpoints. Only worker 0's value counts.
        """
        order = self._create(inputs, key_of_fit(fit))
        outline = None if is_past else _outline_of(inputs, order.key)
        is_late = self._session.job_state.latest_fit >= fit
        self._session.input_reports.begin_fit(order.key, outline, is_late)
        if stored is not None:
            order.make_resumable(stored)
        # Worker 0 cannot know whether the others have state: their validation data may differ.
        is_needed = order.state or (self._is_synchronous and self._session.config.worker == 0)
        order.adopt(self._broadcast(order) if is_needed and not is_past else {})
        return order

    def for_loop(self, inputs: Inputs, exchanges: bool = True) -> InputOrder:
        """Returns the workers' common data order for a dataset in a custom training loop.

        Args:
            inputs: The dataset.
            exchanges: Whether all workers have the same pipeline, so that they can agree on it.
        """
        # A count of all datasets would be wrong on a restarted worker, and after a dataset that
        # only one worker has distributed.
        step = self._count_steps() if self._is_synchronous else 0
        place = derive_seed(step, [nodes.kind(node) for node in nodes.walk(*inputs.datasets)])
        self._occurrences[place] += 1
        key = 2 * derive_seed(place, self._occurrences[place]) + 1
        order = self._create(inputs, key)
        order.adopt(self._broadcast(order) if order.state and exchanges else {})
        self._session.input_reports.begin_loop(key, _outline_of(inputs, key))
        return order

    def _create(self, inputs: Inputs, key: int) -> InputOrder:
        marks = JobMarks(self._session, key) if self._is_synchronous else None
        with tf.init_scope():
            return InputOrder(inputs, key, self._session.config.worker, self._slices_batches, marks)

    def _broadcast(self, order: InputOrder) -> OrderState:
        if self._is_synchronous:
            collective = _OF_WORKER_0.at(self._session.exchanges.finished, order.key)
        else:
            collective = _OF_FIRST_WORKER.at(None, order.key)
        return self._session.collectives.broadcast(collective, order.proposal())


def _outline_of(inputs: Inputs, key: int) -> pb.InputOutline | None:
    if inputs.outline is None or inputs.is_per_worker:
        return None
    return pb.InputOutline(key=key, examples=inputs.sketch, **inputs.outline._asdict())
