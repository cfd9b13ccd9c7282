"""The first phase of every runner: plans how the replicas' losses add up to that of one process."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.elastic_batches import Unprepared
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.loss_weighting import loss_hooks, planning
from tf_syncdist.loss_weighting.planning import StepPlan
from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting, UnknownSize
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.update import sums_gradients_first
from tf_syncdist.strategies.runners.request import StepKind, StepRequest
from tf_syncdist.tf_internals import adapter
from tf_syncdist.tf_internals.known_code.stock_steps import StaticSizeNeededError
from tf_syncdist.tf_internals.variables import optimizers_of
from tf_syncdist.worker.metrics.whole_batch_metrics import with_whole_batches


class StepLosses:
    """Builds the `ReplicaWeighting` of each request.

    Args:
        tracer: The strategy's tracer.
        test_layers: Tests what the plan of a training step assumes about the model's layers.
    """

    def __init__(
        self, tracer: StepTracer, test_layers: Callable[[KerasCall, StepPlan], None]
    ) -> None:
        self._tracer, self._test_layers = tracer, test_layers

    @contextlib.contextmanager
    def planned(self, request: StepRequest) -> Iterator[ReplicaWeighting | None]:
        """Yields the step's weighting, or `None` if the step scales its own loss.

        Within the context, Keras' losses, metrics and optimizers follow that weighting. On exit,
        it warns of any remaining difference from one process.
        """
        tracer, call = self._tracer, request.keras3_call
        with contextlib.ExitStack() as stack:
            stack.callback(self._warn_of_local_statistics, request)
            if call is not None and _has_loss(call):
                stack.enter_context(with_whole_batches(call.model, tracer))
            weighting = None if call is None else self._weighting(request, call)
            with tracer.scaling(weighting):
                yield weighting
            if weighting is not None and weighting.planned.warning:
                tracer.say(weighting.planned.warning)

    def corrected(self, fn: Callable) -> Callable:
        """Returns a replica function that applies the plan to `fn`. Call it within `planned`."""
        return loss_hooks.with_plan(self._tracer, adapter.convert(fn))

    def _weighting(self, request: StepRequest, call: KerasCall) -> ReplicaWeighting:
        in_update = self._tracer.replicas_in_update
        replicas = in_update if call.trains else len(self._tracer.strategy.extended.worker_devices)
        planned, is_narrow, may_weight_loss = None, False, False
        if replicas > 1 and _has_loss(call):
            planned = self._plan(request, call, replicas)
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

    def _plan(self, request: StepRequest, call: KerasCall, replicas: int) -> StepPlan:
        batch, static_size = _batch_to_analyze(request, call, int(replicas))
        mode, step = "train" if call.trains else "test", adapter.convert(request.fn)
        plan = planning.plan_of(
            self._tracer, call.model, mode, step, batch, replicas, static_size, call.has_own_shapes
        )
        if request.general_trace and not plan.holds_for_all_sizes:
            raise StaticSizeNeededError
        if call.trains:
            self._test_layers(call, plan)
        return plan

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

    def _warn_of_local_statistics(self, request: StepRequest) -> None:
        tracer, own_size = self._tracer, None
        if request.general_trace and request.kind is not StepKind.ELASTIC:
            own_size = rows.size_of_arrays(request.replica_batch(request.general_trace.first_batch))
        warning = tracer.batch_statistics.take_warning(
            tracer.replicas_in_update, tracer.capabilities.all_reduces_in_loss, own_size
        )
        if warning:
            tracer.say(warning)


def _has_loss(call: KerasCall) -> bool:
    return not call.method.startswith("predict")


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
    own = batch.source if isinstance(batch, Unprepared) else adapter.select_replica(0, batch)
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
    return any(layer.compute_dtype == "float16" for layer in adapter.all_layers(model))


def _has_narrow_gradients(model: keras.Model) -> bool:
    """Returns whether gradients are scaled to fit float16 or float8."""
    scaler = keras.optimizers.LossScaleOptimizer
    return any(isinstance(optimizer, scaler) for optimizer in optimizers_of(model).values()) or any(
        getattr(variable, "overwrite_with_gradient", False) for variable in model.trainable_weights
    )
