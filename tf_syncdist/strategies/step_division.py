"""Decides how the replicas share the steps of a training call, before its input is divided.

A step that is proven exact gets a part of each batch. Any other step is *undivided*: every worker
reads the global batch, and runs the unmodified step on its first device.
"""

import weakref
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.keras_hooks import building
from tf_syncdist.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.script_checks import layer_means
from tf_syncdist.loss_weighting import doubts, planning
from tf_syncdist.loss_weighting.layer_test import example_mixing
from tf_syncdist.step import batch_statistics
from tf_syncdist.step.batch_statistics import MIN_NORMALIZED_ROWS
from tf_syncdist.strategies import batch_samples
from tf_syncdist.strategies.batch_samples import BatchSample
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.tf_internals import overriding, variables
from tf_syncdist.tf_internals.known_code import stock_steps
from tf_syncdist.tf_internals.known_code.references import references_of
from tf_syncdist.worker.metrics.whole_batch_metrics import with_whole_batches

# The names of the variables that Keras' float8 layers overwrite with their gradients.
_FLOAT8_SUFFIXES = ("_scale", "_amax_history")


class Verdict(NamedTuple):
    """What all workers agree on for one training call.

    Attributes:
        doubt: Why a divided step may differ from that of one process; empty if it is exact.
        why_synchronized: Why batch normalization needs the global batch, if it does.
        combines_logs: Whether a callback reads the logs of each batch.
    """

    doubt: str = ""
    why_synchronized: str = ""
    combines_logs: bool = False


class _Traced(NamedTuple):
    """How the traces of a train function are made."""

    method: str
    verdict: Verdict
    is_undivided: bool
    synchronizes: bool


class StepDivision:
    """Reaches and applies the verdicts of one `SyncReplicasStrategy`.

    Args:
        hooks: The strategy's hooks.
        options: Its effective options.
        has_default_pieces: Whether an elastic job may adapt the number of pieces to the model.
    """

    def __init__(self, hooks: FitHooks, options: ReplicaOptions, has_default_pieces: bool) -> None:
        self._hooks, self._tracer, self._worker = hooks, hooks.tracer, hooks.worker
        self._options, self._has_default_pieces = options, has_default_pieces
        self._traced: weakref.WeakKeyDictionary[Any, _Traced] = weakref.WeakKeyDictionary()

    def decide(self, call: KerasCall, data: Any) -> None:
        """Sets up the steps of a call, given its global batches or the global batch itself."""
        model, driver = call.model, self._hooks.driver if call.method == "fit" else None
        if call.is_legacy or self._tracer.replicas_in_update < 2:
            return
        if driver is not None and not driver.takes_steps:
            return
        model.make_train_function()
        earlier = self._traced.get(model.train_function)
        if driver is None and earlier is not None and earlier.method == call.method:
            verdict = earlier.verdict
        else:
            verdict = self._agreed_verdict(call, data)
        call.is_judged = not isinstance(data, tf.distribute.DistributedDataset)
        is_exact = self._tracer.capabilities.is_exact
        if verdict.doubt and is_exact:
            self._check_can_compute_whole(call, data, verdict)
        call.doubt, call.is_undivided = verdict.doubt, bool(verdict.doubt) and is_exact
        call.combines_logs = verdict.combines_logs
        synchronizes = self._synchronizes(verdict.why_synchronized, call.is_undivided)
        self._apply(call, _Traced(call.method, verdict, call.is_undivided, synchronizes), earlier)

    def _agreed_verdict(self, call: KerasCall, data: Any) -> Verdict:
        """Returns the leader's verdict, or this worker's own without an announcement."""
        hooks, replicas = self._hooks, int(self._tracer.replicas_in_update)
        sample = batch_samples.describe(call, data, replicas)
        planned = None if sample is None else self._plan(call, sample)

        def own() -> Verdict:
            doubt = ""
            if sample is not None and planned is not None:
                doubt = self._doubt(call, sample, planned)
            size = sample.global_size if sample else getattr(data, "global_batch_size", None)
            reads_logs = call.method == "fit" and hooks.driver and hooks.driver.reads_batch_logs
            combines_logs = bool(reads_logs and self._tracer.capabilities.waits_for_all)
            return Verdict(doubt, self._why_synchronized(call, size), combines_logs)

        is_announced = call.method == "fit" and hooks.driver is not None
        verdict = Verdict(*hooks.driver.of_leader(own)) if is_announced and hooks.driver else own()
        if planned is not None:
            may_change = hooks.driver is not None and hooks.driver.may_change_step
            planned.is_stale |= may_change and not stock_steps.is_stock_step(call.model)
        return verdict

    def _plan(self, call: KerasCall, sample: BatchSample) -> planning.StepPlan:
        tracer, model = self._tracer, call.model
        batch = sample.own if call.first_batch is None else call.first_batch
        building.build_for_step(tracer, model, "train", batch, sample.own_size)
        divides_source = self._options.divides_source
        has_own_shapes = divides_source and rows.has_labels_of_unknown_shape(sample.own)

        def plan(batch: Any, global_size: int | None) -> planning.StepPlan:
            step, replicas = model.train_step, tracer.replicas_in_update
            with with_whole_batches(model, tracer):
                return planning.plan_of(
                    tracer, model, "train", step, batch, replicas, global_size, has_own_shapes
                )

        planned = plan(sample.own, sample.static_global_size)
        if not planned.is_analyzed:
            # Keras traces the step with the lengths of a real batch.
            planned = plan(sample.concrete, sample.static_global_size)
        needs_second = planned.depends_on_size and not (planned.needs_static_size or planned.doubt)
        if needs_second and sample.may_be_short:
            second = plan(rows.with_static_size(sample.concrete, None), None)
            return second if second.doubt else planned
        return planned

    def _doubt(self, call: KerasCall, sample: BatchSample, planned: planning.StepPlan) -> str:
        if sample.has_shared_tensor:
            return doubts.SHARED_TENSOR
        for weight in call.model.trainable_weights:
            is_overwritten = getattr(weight, "overwrite_with_gradient", False)
            if is_overwritten and not weight.name.endswith(_FLOAT8_SUFFIXES):
                return doubts.overwritten(weight.path)
        example_mixing.check(planned, self._tracer, call.model, "train", sample.concrete, True)
        return planned.doubt

    def _why_synchronized(self, call: KerasCall, global_size: int | None) -> str:
        options, replicas = self._options, int(self._tracer.replicas_in_update)
        if options.synchronize_batch_norm is not None:
            return ""
        if not batch_statistics.has_local_layers(call.model):
            return ""
        if options.pieces and self._has_default_pieces:
            # The job makes fewer pieces instead.
            return ""
        if global_size is None:
            return "a replica's number of examples is unknown"
        shares = [share for share in options.worker_shares.shares if share]
        devices = len(self._tracer.strategy.extended.worker_devices)
        count = global_size * min(shares) // (sum(shares) * devices) if shares else 0
        if (count := count or global_size // replicas) < MIN_NORMALIZED_ROWS:
            return f"a replica has only {max(count, 1)} example(s) of a batch"
        if layer_means.has_ordered_batches(call, replicas):
            return "the replicas' parts of the batches differ systematically"
        return ""

    def _synchronizes(self, why: str, is_undivided: bool) -> bool:
        capabilities = self._tracer.capabilities
        if not why or is_undivided:
            return bool(self._options.synchronize_batch_norm)
        can_wait = bool(capabilities.all_reduces_in_loss) or self._worker.member is None
        if capabilities.is_exact and can_wait:
            self._tracer.say(batch_statistics.about_synchronizing(why))
            return True
        why_not = "" if can_wait else str(capabilities.all_reduces_in_loss)
        self._tracer.say(doubts.inexact(batch_statistics.doubt(why, why_not)))
        return False

    def _check_can_compute_whole(self, call: KerasCall, data: Any, verdict: Verdict) -> None:
        is_per_worker = isinstance(data, tf.data.Dataset) and sharding.is_per_worker(data)
        why = ""
        if self._has_replica_states(call, data):
            why = "a stateful RNN has the batch size of one replica. Give it the global batch size"
        elif self._worker.member is None:
            return
        elif call.has_own_batches:
            why = "`whole_batches=True` gives each worker its own batches. Remove that argument"
        elif is_per_worker:
            why = "each worker has its own data. Pass the same global batches on every worker"
        elif self._hooks.is_elastic:
            why = '`elastic=True` always divides the batch. Use `worker_shares="auto"` instead'
        if why:
            raise ValueError(doubts.refusal(verdict.doubt, why))

    def _has_replica_states(self, call: KerasCall, data: Any) -> bool:
        sample = batch_samples.describe(call, data, int(self._tracer.replicas_in_update))
        sizes = {state.shape[0] for state in variables.recurrent_states(call.model)}
        return sample is not None and sample.own_size in sizes - {sample.global_size}

    def _apply(self, call: KerasCall, traced: _Traced, earlier: _Traced | None) -> None:
        model, worker = call.model, self._worker
        statistics = self._tracer.batch_statistics
        changes: list[tuple[object, dict[str, Any]]] = [
            (statistics, {"synchronizes_all": traced.synchronizes})
        ]
        if worker.has_rounds:
            changes += [
                # With equal batches, all workers retrace together, as one process does.
                (self._hooks, {"keys_traces": not call.is_undivided}),
                (worker.epochs, {"covers_whole_batches": call.is_undivided}),
            ]
            worker.controller.reports.count_examples(not call.is_undivided)
        for owner, attributes in changes:
            call.cleanup.enter_context(overriding.changed(owner, attributes))
        before = earlier or traced._replace(is_undivided=False)
        if (before.is_undivided, before.synchronizes) != (traced.is_undivided, traced.synchronizes):
            model.train_function = None
            model.make_train_function()
        self._traced[model.train_function] = traced
        if worker.has_rounds and traced != earlier:
            self._share_generators(model, call.is_undivided)

    def _share_generators(self, model: keras.Model, is_shared: bool) -> None:
        """The mean of gradients with other random numbers would have too little noise."""
        if is_shared:
            found = references_of(model, model.train_step).variables
        else:
            found = [variable.value for variable in model.variables]
        for variable in filter(variables.is_random_state, found):
            variable.is_shared = is_shared
        self._worker.seeds.fold()
