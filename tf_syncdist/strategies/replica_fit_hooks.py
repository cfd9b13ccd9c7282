"""Adapts Keras' `fit` to workers that share each global batch."""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.trainee import Setting
from tf_syncdist.data import sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.data.elastic_batches import Preparer
from tf_syncdist.data.training_input import StepRows
from tf_syncdist.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.script_checks.layer_means import LayerMeans
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.compression.low_rank_tracer import LowRankTracer
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.strategies.replica_input.fit_batch import FitBatch
from tf_syncdist.strategies.replica_input.fit_division import FitDivision
from tf_syncdist.strategies.replica_input.input_advice import InputAdvice
from tf_syncdist.strategies.replica_input.memory_guard import MemoryGuard
from tf_syncdist.strategies.replica_input.scheduled_shares import ScheduledShares
from tf_syncdist.strategies.replica_input.share_option import check_equal_parts
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.strategies.step_division import StepDivision
from tf_syncdist.tf_internals import overriding, variable_adapter
from tf_syncdist.worker.metrics import device_statistics
from tf_syncdist.worker.worker import Worker


class ReplicaFitHooks(FitHooks):
    """The hooks of `SyncReplicasStrategy`.

    Attributes:
        preparer: How an elastic step prepares its rows of the current input, if it does.
        input_advice: Watches whether the current `fit` waits for input.
        why_input_moves_rows: Why the current input gives a worker other rows of each batch.
        division: Changes the workers' parts of the batch during the current `fit`.
        memory: Guards the steps of that `fit` against larger parts.
        step_rows: Gives those steps any part of their batch, if the input allows that.
        joined_models: The models whose steps have joined the devices' parts of a batch again.
    """

    # The strategies that average models need more than legacy Keras reveals.
    supports_legacy_keras = True

    def __init__(
        self,
        worker: Worker,
        tracer: StepTracer,
        options: ReplicaOptions,
        has_default_pieces: bool,
    ) -> None:
        super().__init__(worker, tracer, options.parts_of_batch(worker.role.num_workers))
        self.is_elastic, self.divides_source = options.elastic, options.divides_source
        self._options = options
        self._shares = shares = options.worker_shares
        self._step_division = StepDivision(self, options, has_default_pieces)
        self.joined_models: weakref.WeakSet[Any] = weakref.WeakSet()
        self._calls: list[KerasCall] = []
        self.keys_traces = worker.member is not None
        self.changes_shares = shares.is_auto
        self.has_batch_for_each_step = bool(tracer.capabilities.waits_for_all)
        self.preparer: Preparer | None = None
        self.input_advice: InputAdvice | None = None
        self.why_input_moves_rows = ""
        self.division: FitDivision | ScheduledShares | None = None
        self.memory: MemoryGuard | None = None
        self.step_rows: StepRows | None = None
        self._layer_means: LayerMeans | None = None
        # The step count at which a single worker last averaged its devices' statistics.
        self._averaged_at = 0

    @property
    def is_alone_on_devices(self) -> bool:
        return self.worker.member is None and len(self.tracer.strategy.extended.worker_devices) > 1

    @contextlib.contextmanager
    def around(self, call: KerasCall) -> Iterator[None]:
        if self.worker.member is not None and self._calls:
            # The last step of an enclosing `fit` may have to be repeated first.
            self.worker.controller.up_to_date()
        if not call.trains:
            self.before_reading_model()
        elif call.method == "fit" and self.is_alone_on_devices:
            self.worker.seeds.fold()
        if call.trains and self.worker.member is not None:
            self._prepare_shares(call)
            batch_size = call.global_batch_size or call.batch_size or 0
            call.cleanup.enter_context(self.worker.controller.reports.in_call(batch_size))
        if call.trains:
            self._update_other_devices()
        # An enclosing `fit` must not divide the batches of this call.
        with (
            overriding.changed(self, {"_calls": [*self._calls, call], "step_rows": None}),
            contextlib.ExitStack() as stack,
        ):
            if call.trains and self.worker.member is not None:
                stack.enter_context(self.worker.controller.repeats.in_call())
                stack.enter_context(self.worker.controller.all_reduces.increments.in_call())
            try:
                with super().around(call):
                    yield
            finally:
                self._update_other_devices()

    def _update_other_devices(self) -> None:
        """Undivided steps use only the first device, so the other copies of variables are stale."""
        call = self._calls[-1] if self._calls else None
        if call is None or len(self.tracer.strategy.extended.worker_devices) == 1:
            return
        if call.is_undivided or call.model in self.joined_models:
            device_statistics.copy_from_first(self.worker.registry, call.trains)

    def _send_means(self, means: pb.LayerMeans) -> None:
        session = self.worker.session
        # A worker without a share may compute its placeholder, which is the same in each step.
        if not session.worker_shares or session.worker_shares[session.config.worker]:
            session.input_reports.send_means(means)

    def _prepare_shares(self, call: KerasCall) -> None:
        has_equal_parts, session = self.tracer.capabilities.has_equal_parts, self.worker.session
        if call.is_legacy:
            check_equal_parts(has_equal_parts, "legacy Keras")
        if call.has_input:
            check_equal_parts(has_equal_parts, "a dataset that the script has distributed")
        if isinstance(call.data, tf.data.Dataset) and sharding.is_per_worker(call.data):
            check_equal_parts(has_equal_parts, "an auto-shard policy other than AUTO or DATA")
        if not self._shares.is_auto:
            return
        if call.method != "fit":
            self.worker.say_once(
                '`train_on_batch` divides its batch equally, because worker_shares="auto" needs '
                "the input of `fit`. Pass a list of shares instead"
            )
        if call.method != "fit" or self.division is not None:
            # A callback may make this call, and its own `fit` then continues with its shares.
            call.cleanup.callback(session.use_shares, session.worker_shares)
            session.use_shares(())

    def before_reading_model(self) -> None:
        if tf.executing_eagerly():
            self._update_other_devices()
        if self.is_alone_on_devices and tf.executing_eagerly():
            steps = self.tracer.lone_steps.count()
            if steps != self._averaged_at:
                self._averaged_at = steps
                device_statistics.average(self.worker.registry)

    def end_fit(self) -> None:
        self.before_reading_model()

    @property
    def setting(self) -> Setting:
        waits_for_all = bool(self.tracer.capabilities.waits_for_all)
        compresses = isinstance(self.tracer, LowRankTracer)
        return Setting(
            self.worker,
            True,
            waits_for_all,
            self.is_elastic,
            has_error_feedback=compresses,
            count_steps=self.tracer.lone_steps.count,
        )

    def divide_steps(self, call: KerasCall, data: Any) -> None:
        self._step_division.decide(call, data)
        is_chosen = self._options.synchronize_batch_norm is not None
        if call.method == "fit" and self.worker.member and not (call.is_legacy or is_chosen):
            is_local, send = self.tracer.batch_statistics.is_local, self._send_means
            means = LayerMeans(call.model, call.first_epoch, is_local, send)
            call.cleanup.enter_context(overriding.changed(self, {"_layer_means": means}))

    def why_rows_move(self) -> str:
        if self.tracer.is_undivided:
            return ""
        if not self.tracer.capabilities.keeps_rows:
            return f"{self.tracer.capabilities.keeps_rows}, or remove `stateful=True`."
        return self.why_input_moves_rows

    def begin_epoch(self, epoch: int) -> None:
        if self.division is not None:
            self.division.begin_epoch(epoch)
        if self.input_advice is not None:
            self.input_advice.begin_epoch()
        if self._layer_means is not None:
            self._layer_means.begin_epoch(self.worker.fit, epoch)

    def take_step(self, step: Callable[[Any], Any], batch: Any) -> Any:
        if self.worker.member is not None:
            self._describe(batch)
        memory = self.memory

        def guarded(part: Any, fraction: float | None) -> Any:
            return step(part) if memory is None else memory.take_step(step, part, fraction)

        if self.step_rows is None:
            return guarded(batch, None)
        session, repeats = self.worker.session, self.worker.controller.repeats
        shares, part_for = session.worker_shares, self.step_rows.part_for
        usual = self.worker.turn_policy.worker_shares
        count = self.worker.role.num_workers
        whole = FitBatch(guarded, self._index, count, batch, shares, part_for, usual)
        try:
            return repeats.take_step(whole)
        finally:
            # A callback may take steps of its own, which always have the user's shares.
            session.use_shares(shares if self.changes_shares else self._shares.shares)

    def _describe(self, batch: Any) -> None:
        """Reads the sizes for the job's count of examples, without waiting for a device."""
        describe = self.worker.controller.reports.describe_input
        if isinstance(batch, Part):
            describe(batch_size=variable_adapter.select_replica(0, batch.extent).shape[0])
        elif self.is_elastic:
            describe(batch_size=rows.size_of_arrays(getattr(batch, "source", batch)) or 0)
        if not self.tracer.capabilities.waits_for_all:
            describe(example_size=rows.mean_example_size(rows.batch_of(batch)))

    def end_batch(self, batch: int) -> None:
        if self.input_advice is not None:
            self.input_advice.end_batch()
        if self._layer_means is not None:
            self._layer_means.after_batch(batch)

    def end_epoch(self) -> None:
        if self.division is not None:
            self.division.end_epoch()
        if self._layer_means is not None:
            self._layer_means.end_window()
