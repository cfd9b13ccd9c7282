"""Replaces the all-reduce of an optimizer's gradients with the two all-reduces of PowerSGD."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.training.capabilities.step_capabilities import StepCapabilities
from tf_syncdist.training.compression import power_sgd
from tf_syncdist.training.step.step_tracing import StepTracer, TracerHost
from tf_syncdist.training.step.traced_step import TracedStep

# A script that assigns its weights after more steps in a row is clipping or pruning them, and still
# needs error feedback.
_MAX_CONSECUTIVE_ROLLBACKS = 10
# Fewer assignments are ordinary, such as restoring the best weights after each of two `fit` calls.
_ASSIGNMENTS_FOR_WARNING = 3
_REPEATEDLY_ASSIGNED = (
    "the script repeatedly assigns weights that have low-rank compression. An assignment discards "
    "the parts of earlier gradients that are not applied yet, which can reduce accuracy. If the "
    "script assigns after every step, they are kept instead, even after a rollback. Use a Keras "
    'constraint to change weights during training, or use compression="bfloat16"'
)
_NOT_COMPRESSED = (
    "some gradients are sent without low-rank compression, because they are all-reduced outside of "
    "a Keras 3 optimizer. That happens if a step modifies its gradients or applies them by hand. "
    "To clip compressed gradients, use the optimizer's `global_clipnorm`"
)


@dataclasses.dataclass
class _Assignments:
    """Counts the steps before which the script has assigned one variable."""

    last_step: int = -1
    total: int = 0
    consecutive: int = 0

    def add(self, step: int) -> None:
        if step != self.last_step:
            self.total += 1
            self.consecutive = self.consecutive + 1 if step == self.last_step + 1 else 1
            self.last_step = step


class LowRankTracer(StepTracer):
    """The tracer of a job with `LowRankCompression`."""

    def __init__(self, host: TracerHost, capabilities: StepCapabilities, rank: int) -> None:
        super().__init__(host, capabilities)
        self._compressor = power_sgd.PowerSgd(rank, host.registry)
        self._assignments: dict[int, _Assignments] = {}

    def on_variable(self, variable: tf.Variable) -> None:
        super().on_variable(variable)
        variable.on_write = self._on_assignment
        # A deleted variable may have had the same id.
        self._assignments.pop(id(variable), None)

    def _on_assignment(self, variable: tf.Variable, _: Any) -> None:
        """Drops the error of weights that the script replaces, as after a loss explosion."""
        if self.controller is None or self.controller.is_running or not tf.executing_eagerly():
            return
        errors = self._compressor.errors_of(variable)
        if not errors:
            return
        assignments = self._assignments.setdefault(id(variable), _Assignments())
        assignments.add(self.controller.run)
        if assignments.total == _ASSIGNMENTS_FOR_WARNING:
            self.say(_REPEATEDLY_ASSIGNED)
        if assignments.consecutive <= _MAX_CONSECUTIVE_ROLLBACKS:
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
        return self._emit(site, lambda _: [np.array(controller.is_in_last_sum)], [], [like])[0]


def _are_gradients_of(values: Sequence[Any], variables: Sequence[tf.Variable]) -> bool:
    """Returns whether values match variables; a custom optimizer may all-reduce anything."""
    return len(values) == len(variables) and all(
        value.shape.is_compatible_with(variable.shape)
        for value, variable in zip(values, variables, strict=True)
    )
