"""Replaces the all-reduce of an optimizer's gradients with the two all-reduces of PowerSGD."""

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.step.compression import power_sgd
from tf_syncdist.step.compression.assignments import AssignmentHistory
from tf_syncdist.step.step_capabilities import StepCapabilities
from tf_syncdist.step.step_tracing import StepTracer, TracerHost
from tf_syncdist.step.traced_step import TracedStep

# Fewer assignments are ordinary, such as restoring the best weights after each of two `fit` calls.
_ASSIGNMENTS_FOR_WARNING = 3
_REPEATEDLY_ASSIGNED = (
    "the script or a callback repeatedly assigns weights that have low-rank compression. An "
    "assignment can discard the parts of earlier gradients that are not applied yet, which may "
    'reduce accuracy. If it does, use compression="bfloat16"'
)
_NOT_COMPRESSED = (
    "some gradients are sent without low-rank compression, because they are all-reduced outside of "
    "a Keras 3 optimizer. That happens if a step modifies its gradients or applies them by hand. "
    "To clip compressed gradients, use the optimizer's `global_clipnorm`"
)


class LowRankTracer(StepTracer):
    """The tracer of a job with `LowRankCompression`."""

    def __init__(self, host: TracerHost, capabilities: StepCapabilities, rank: int) -> None:
        super().__init__(host, capabilities)
        self._compressor = power_sgd.PowerSgd(rank, host.registry)
        self._assignments: dict[int, AssignmentHistory] = {}

    @property
    def can_weight_gradients(self) -> bool:
        """False, because the error of earlier steps would be divided by this step's weights."""
        return False

    def on_variable(self, variable: tf.Variable) -> None:
        super().on_variable(variable)
        variable.on_write = self._on_assignment
        # A deleted variable may have had the same id.
        self._assignments.pop(id(variable), None)

    def _on_assignment(self, variable: tf.Variable, _: Any) -> None:
        """Drops the error of weights that the script replaces, as after a loss explosion."""
        if self.controller is None or self.controller.step.is_running or not tf.executing_eagerly():
            return
        errors = self._compressor.errors_of(variable)
        if not errors:
            return
        history = self._assignments.setdefault(id(variable), AssignmentHistory())
        keeps_error = history.record(self.controller.run, float(tf.linalg.global_norm(errors)))
        if history.count == _ASSIGNMENTS_FOR_WARNING:
            self.say(_REPEATEDLY_ASSIGNED)
        if not keeps_error:
            for error in errors:
                error.assign(tf.zeros_like(error))

    def _sum_over_workers(self, site: TracedStep, wire: Sequence[Any]) -> list[Any]:
        all_reduce = functools.partial(super()._sum_over_workers, site)
        states = self._states_for(site, wire)
        if not states:
            return all_reduce(wire)
        was_used = None if site.replaying else functools.partial(self._emit_was_used, site)
        return power_sgd.approximate_sums(wire, states, all_reduce, was_used)

    def _states_for(
        self, site: TracedStep, wire: Sequence[Any]
    ) -> dict[int, power_sgd.MatrixState]:
        """Returns the state of each value that is to be compressed, by the value's index."""
        compressor, (optimizer, variables) = self._compressor, self.updates.target
        if not self.updates.reduces_gradients or not _are_gradients_of(wire, variables):
            if compressor.has_weight_gradients(wire):
                self.say(_NOT_COMPRESSED)
            return {}
        indices = [index for index, value in enumerate(wire) if compressor.can_compress(value)]
        if site.replaying:
            # A replay may pass dense zeros for a gradient that the computed step sent as rows.
            indices = site.compressed.get(len(site.replayed_exchanges), indices)
        else:
            site.compressed[len(site.exchanges)] = indices
        device = self.strategy.extended.worker_devices[0]
        return {i: compressor.state_of(optimizer, variables[i], device) for i in indices}

    def _emit_was_used(self, site: TracedStep) -> tf.Tensor:
        controller, like = self._active_controller, tf.TensorSpec((), tf.bool)
        used = self.ops.emit(site, lambda _: [np.array(controller.step.is_in_last_sum)], [], [like])
        return used[0]


def _are_gradients_of(values: Sequence[Any], variables: Sequence[tf.Variable]) -> bool:
    """Returns whether values match variables; a custom optimizer may all-reduce anything."""
    return len(values) == len(variables) and all(
        value.shape.is_compatible_with(variable.shape)
        for value, variable in zip(values, variables, strict=True)
    )
