"""Gives a worker its part of each input, by the shares and the straggler policy of the job."""

import dataclasses
import functools
from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.data import own_batches, sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.input_plan import Division, InputStart, ReplicaLayout
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.order.input_order import InputOrder, InputParts
from tf_syncdist.data.training_input import (
    Assignment,
    ChangeLimits,
    ReplicaInput,
    Rotation,
    has_fixed_parts,
    moves_examples,
)
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.strategies.replica_input.auto_shares import AutoShares, RefillCost
from tf_syncdist.strategies.replica_input.fit_division import FitDivision
from tf_syncdist.strategies.replica_input.memory_guard import MemoryGuard
from tf_syncdist.strategies.replica_input.scheduled_shares import ScheduledShares
from tf_syncdist.strategies.replica_input.share_option import ShareOption
from tf_syncdist.tf_internals import variables
from tf_syncdist.tf_internals.datasets import private_caches
from tf_syncdist.worker.worker import Worker

_OWN_DATA = "each worker reads its own data"
_FIXED_PARTS = (
    "`whole_batches=True` gives it the same part of a cached or unshuffled input in each epoch"
)


class InputDivision:
    """Divides the inputs of one strategy, in a job of several workers.

    Args:
        worker: This worker.
        layout: How batches are spread.
        shares: The value of `worker_shares`.
        drops_examples: Whether a slow worker's examples may reach no update.
        on_iter: Called whenever an iteration begins.
    """

    def __init__(
        self,
        worker: Worker,
        layout: ReplicaLayout,
        shares: ShareOption,
        drops_examples: bool,
        on_iter: Callable[[], None],
    ) -> None:
        self._worker, self._layout, self._shares = worker, layout, shares
        self._drops_examples, self._on_iter = drops_examples, on_iter
        self._describe = worker.controller.reports.describe_input
        self._refill = RefillCost()
        worker.session.use_shares(shares.shares)

    def divide(
        self, dataset: tf.data.Dataset, order: InputOrder, call: KerasCall | None
    ) -> ReplicaInput:
        """Divides a dataset for the start of a `fit`, or for a custom loop."""
        return self._divide(dataset, order, call, self._first_parts(call))

    def undivided(
        self, dataset: tf.data.Dataset, order: InputOrder, call: KerasCall
    ) -> ReplicaInput:
        """Returns the input of a `fit` whose first device computes each global batch."""
        layout = ReplicaLayout(1, self._layout.devices[:1], self._layout.has_gpus)
        inputs = self._worker.inputs
        return ReplicaInput(dataset, order, call.fit_input(), inputs, layout, Assignment(1, 0, 1))

    def _first_parts(self, call: KerasCall | None) -> InputParts:
        # Keras has inspected equal parts of a divided Python input. The first epoch changes those.
        is_equal = call is None or call.fit_input().creates_own_batches
        return InputParts(() if is_equal else self._worker.session.worker_shares)

    def _divide(
        self,
        dataset: tf.data.Dataset,
        order: InputOrder,
        call: KerasCall | None,
        parts: InputParts,
    ) -> ReplicaInput:
        worker, layout = self._worker, self._layout
        if call is not None and variables.recurrent_states(call.model):
            # Only this worker has the state of its rows.
            layout = dataclasses.replace(layout, repeats_rounds=False)
        assignment = Assignment(
            layout.pieces,
            worker.role.task_index,
            worker.role.num_workers,
            shares=parts.shares,
            rotation=self._rotation(dataset, call),
            section=parts.section,
        )
        fit = None if call is None else call.fit_input()
        divided = ReplicaInput(dataset, order, fit, worker.inputs, layout, assignment)
        if divided.plan.division is Division.OWN_SOURCE:
            if call is not None:
                call.has_own_batches = True
                call.has_own_shapes = rows.has_labels_of_unknown_shape(dataset.element_spec)
            drops_same = has_fixed_parts(divided.source, call) and not self._layout.waits_for_all
            self._describe(why_fixed=_FIXED_PARTS if drops_same else "")
        return divided

    def use_own_data(self) -> None:
        """Records that the script has created this worker's input itself."""
        self._describe(why_fixed="" if self._layout.waits_for_all else _OWN_DATA)

    def for_fit(
        self,
        dataset: tf.data.Dataset,
        order: InputOrder,
        call: KerasCall,
        divided: ReplicaInput,
        min_rows: int,
        memory: MemoryGuard,
    ) -> FitDivision | ScheduledShares | None:
        """Returns what changes the division during the `fit`, if the job can do that.

        Automatic shares leave each worker `min_rows` examples of a batch, or in a small batch half
        as many.
        """
        worker, plan = self._worker, divided.plan
        if self._layout.is_elastic:
            return None
        has_length = plan.batches >= 0 or call.arguments.get("steps_per_epoch")
        self._describe(reads_next_pass=bool(has_length))
        min_fraction = functools.partial(self._min_fraction, min_rows)
        if divided.step_rows is not None:
            shares = ScheduledShares(worker, call, self._shares, min_fraction, memory, plan.batches)
            divided.step_rows.source = shares.follower
            return shares
        auto = None
        if self._shares.is_auto:
            auto = self._auto_shares(call, divided, min_fraction(call.global_batch_size), memory)
        return FitDivision(
            worker,
            call,
            self._first_parts(call),
            functools.partial(self._distribute, dataset, order, call),
            ChangeLimits(call, plan, divided.source),
            auto,
            has_fixed_parts=divided.source is not None and has_fixed_parts(divided.source, call),
        )

    def _min_fraction(self, min_rows: int, batch_size: int | None) -> float:
        count = self._worker.role.num_workers
        # Without a known batch size, assume 32 examples for each worker, as in Keras' default.
        size = batch_size or 32 * count
        # Where even equal parts are small, the shares could otherwise never follow the speeds.
        return min(min_rows, max(min_rows // 2, size // (2 * count))) / size

    def _auto_shares(
        self, call: KerasCall, divided: ReplicaInput, min_fraction: float, memory: MemoryGuard
    ) -> AutoShares:
        caches = divided.own_caches()
        if not any(map(private_caches.is_read_from_memory, caches)):
            self._refill = RefillCost()
        refill = self._refill if caches else None
        return AutoShares(self._worker, call, min_fraction, memory, refill)

    def _distribute(
        self,
        dataset: tf.data.Dataset,
        order: InputOrder,
        call: KerasCall,
        parts: InputParts,
        start: InputStart,
    ) -> WorkerDataset:
        if call.fit_input().creates_own_batches:
            dataset = own_batches.with_shares(call, self._worker.inputs, dataset, parts.shares)
        return self._divide(dataset, order, call, parts).distribute(self._on_iter, start)

    def _rotation(self, dataset: tf.data.Dataset, call: KerasCall | None) -> Rotation | None:
        """Returns the rotation of an input that needs and allows one."""
        if not self._drops_examples:
            return None
        worker, data = self._worker, dataset if call is None else call.data
        why_fixed = self._why_fixed(dataset, call)
        self._describe(why_fixed="" if self._layout.waits_for_all else why_fixed)
        if why_fixed or moves_examples(data, call):
            return None
        length = (call and call.batches) or int(dataset.cardinality())
        use = worker.controller.run if call is None else worker.fit - 1
        return Rotation(worker.role.num_workers, length, use)

    def _why_fixed(self, dataset: tf.data.Dataset, call: KerasCall | None) -> str:
        """Returns why a worker always gets the same examples, or ""."""
        if sharding.is_per_worker(dataset):
            return _OWN_DATA
        if call is None:
            is_stateful = any(map(variables.is_recurrent_state, self._worker.registry.alive()))
        else:
            is_stateful = bool(variables.recurrent_states(call.model))
        return "a stateful RNN keeps its part of each batch" if is_stateful else ""
