"""The first phase of every runner: plans how the replicas' losses add up to that of one process."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.elastic_batches import Unprepared
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.loss_weighting import doubts, loss_hooks, planning
from tf_syncdist.loss_weighting.layer_test import example_mixing
from tf_syncdist.loss_weighting.planning import StepPlan
from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting, UnknownSize
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.update import sums_gradients_first
from tf_syncdist.strategies.runners.request import StepKind, StepRequest
from tf_syncdist.tf_internals import graph_adapter, layer_adapter, variable_adapter
from tf_syncdist.tf_internals.known_code.stock_steps import StaticSizeNeededError, is_stock_step
from tf_syncdist.tf_internals.variables import optimizers_of
from tf_syncdist.worker.metrics.whole_batch_metrics import with_whole_batches


class StepLosses:
    """Builds the `ReplicaWeighting` of each request.

    Args:
        tracer: The strategy's tracer.
        on_joined: Called with a model whose step joins the devices' parts of a batch again.
    """

    def __init__(self, tracer: StepTracer, on_joined: Callable[[Any], None]) -> None:
        self._tracer, self._on_joined = tracer, on_joined

    @property
    def is_undivided(self) -> bool:
        """Within `planned`: whether the step needs the whole batch, on the first device."""
        return self._tracer.is_undivided

    @contextlib.contextmanager
    def planned(self, request: StepRequest) -> Iterator[ReplicaWeighting | None]:
        """Yields the step's weighting, or `None` if the step scales its own loss.

        Within the context, Keras' losses, metrics and optimizers follow that weighting. On exit,
        it logs why the step is not proven exact, if it is not.
        """
        tracer, call = self._tracer, request.keras3_call
        if call is None:
            with tracer.scaling(None):
                yield None
            return
        with with_whole_batches(call.model, tracer):
            planned = self._plan(request, call)
            doubt = call.doubt or (planned.doubt if planned else "")
            is_undivided = bool(doubt) and tracer.capabilities.is_exact
            if is_undivided:
                weighting = self._undivided(request, call, doubt)
            else:
                weighting = self._weighting(request, call, planned)
            with tracer.context.changed(replica_weighting=weighting, is_undivided=is_undivided):
                yield weighting
                if planned is not None and not is_undivided:
                    self._check_unchanged(request, call, planned)
        # Only now, because the usual reason why a step cannot be traced is a mistake in the script.
        if doubt:
            tracer.say(doubts.undivided(doubt) if is_undivided else doubts.inexact(doubt))

    def corrected(self, fn: Callable) -> Callable:
        """Returns a replica function that applies the plan to `fn`. Call it within `planned`."""
        return loss_hooks.with_plan(self._tracer, graph_adapter.convert(fn))

    def _replicas(self, call: KerasCall) -> int:
        tracer = self._tracer
        devices = len(tracer.strategy.extended.worker_devices)
        return tracer.replicas_in_update if call.trains else devices

    def _undivided(self, request: StepRequest, call: KerasCall, doubt: str) -> ReplicaWeighting:
        given, in_update = request.input, self._tracer.replicas_in_update
        if request.general_trace:
            raise StaticSizeNeededError
        # Only TensorFlow's own split among the devices of one worker can be undone.
        can_join = request.kind is StepKind.LOCAL and (given.part is None or given.unsplit)
        if not (call.is_undivided or can_join):
            why = "the script has already distributed the dataset. Pass the original one to `fit`"
            is_late = call.is_judged
            raise ValueError(doubts.late_refusal(doubt) if is_late else doubts.refusal(doubt, why))
        if not call.is_undivided:
            self._on_joined(call.model)
        is_local = request.kind is StepKind.LOCAL
        copies = 1 if is_local else self._tracer.strategy.num_workers
        return ReplicaWeighting(1, in_update, copies=copies)

    def _weighting(
        self, request: StepRequest, call: KerasCall, planned: StepPlan | None
    ) -> ReplicaWeighting:
        in_update, replicas = self._tracer.replicas_in_update, self._replicas(call)
        is_narrow = may_weight_loss = False
        if planned is not None:
            for variable in planned.plan.replicated_state:
                variable.is_replicated = True
            is_narrow = _has_narrow_gradients(call.model)
            may_weight_loss = not is_narrow and _all_reduces_directly(request, call, planned)
            # A backward pass that starts from a number of tokens could overflow float16.
            may_weight_loss &= not (planned.plan.has_denominator and _uses_float16(call.model))
            # A custom gradient that clips must see each example's gradient at its usual scale.
            is_narrow |= planned.plan.has_custom_gradient and not may_weight_loss
        return ReplicaWeighting(
            replicas,
            in_update,
            planned,
            shares=self._shares(request) if replicas > 1 else (),
            unknown_size=_unknown_size(request),
            is_narrow=is_narrow,
            may_weight_loss=may_weight_loss,
        )

    def _plan(self, request: StepRequest, call: KerasCall) -> StepPlan | None:
        """Returns the plan for a divided step; `None` if the step has the whole batch anyway."""
        tracer, replicas, model = self._tracer, self._replicas(call), call.model
        if replicas < 2 or call.is_undivided:
            return None
        batch, static_size = _batch_to_analyze(request, call, int(replicas))
        kind = "train" if call.trains else "predict" if "predict" in call.method else "test"
        step = graph_adapter.convert(request.fn)
        plan = planning.plan_of(
            tracer, model, kind, step, batch, replicas, static_size, call.has_own_shapes
        )
        if request.general_trace and not plan.holds_for_all_sizes:
            raise StaticSizeNeededError
        if not call.is_judged:
            example_mixing.check(plan, tracer, model, kind, batch, is_before_input=False)
        return plan

    def _check_unchanged(self, request: StepRequest, call: KerasCall, planned: StepPlan) -> None:
        """Reports a step that differs from its plan, unless neither version needs a correction."""
        if planned.has_changed:
            new = self._plan(request, call)
            if planned.plan.positions or (new is not None and (new.plan.positions or new.doubt)):
                self._tracer.report_doubt(doubts.STEP_CHANGED)
        elif planned.plan.positions and not tf.executing_eagerly():
            # The script's Python code may do something else by the time of the next trace.
            planned.is_stale = not is_stock_step(call.model)

    def _shares(self, request: StepRequest) -> Sequence[tf.Tensor]:
        """Returns each device's share of the batch; empty if all are equal, or not known yet."""
        by_device, part = self._tracer.strategy.experimental_local_results, request.input.part
        if request.kind is StepKind.ELASTIC:
            return ()
        if part is not None:
            return by_device(part.share)
        if request.kind is StepKind.LOCAL:
            # TensorFlow has split the batch.
            return rows.shares_of(by_device(request.input.batch))
        return ()


def _unknown_size(request: StepRequest) -> UnknownSize | None:
    key = request.input.key
    if key is None or key.static_sizes:
        return None
    assert key.first_size is not None
    return UnknownSize(key.first_size, is_for_all_sizes=request.general_trace is not None)


def _batch_to_analyze(
    request: StepRequest, call: KerasCall, replicas: int
) -> tuple[Any, int | None]:
    """Returns one replica's batch, and the global batch size if it is static in one process."""
    key, attempt = request.input.key, request.general_trace
    batch = attempt.first_batch if attempt else request.input.batch
    own = request.replica_batch(batch)
    if key is None:
        size = _static_global_size(request.kind, call, batch, replicas)
        return rows.with_static_size(own, size) if isinstance(batch, Unprepared) else own, size
    if attempt:
        return own, key.first_size
    if key.static_sizes:
        return own, key.static_sizes[0]
    return loss_hooks.with_unknown_batch_size(own), None


def _static_global_size(kind: StepKind, call: KerasCall, batch: Any, replicas: int) -> int | None:
    own = (
        batch.source if isinstance(batch, Unprepared) else variable_adapter.select_replica(0, batch)
    )
    size = rows.static_size(own)
    if size is None:
        return call.static_batch_size
    if kind is StepKind.ELASTIC:
        return size
    return call.global_batch_size or call.batch_size or size * replicas


def _all_reduces_directly(request: StepRequest, call: KerasCall, planned: StepPlan) -> bool:
    """Returns whether it is certain that no code sees the gradients before their all-reduce."""
    return (
        request.kind is not StepKind.ELASTIC
        and call.is_standard
        and planned.plan.has_one_update
        and not planned.plan.reduced_gradients
        and sums_gradients_first(call.model.optimizer)
    )


def _uses_float16(model: keras.Model) -> bool:
    return any(layer.compute_dtype == "float16" for layer in layer_adapter.all_layers(model))


def _has_narrow_gradients(model: keras.Model) -> bool:
    """Returns whether gradients are scaled to fit float16 or float8."""
    scaler = keras.optimizers.LossScaleOptimizer
    return any(isinstance(optimizer, scaler) for optimizer in optimizers_of(model).values()) or any(
        getattr(variable, "overwrite_with_gradient", False) for variable in model.trainable_weights
    )
