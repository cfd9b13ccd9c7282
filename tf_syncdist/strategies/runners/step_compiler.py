"""Decides whether XLA compiles a training step; `keras_hooks/compiled_steps.py` compiles it."""

from collections.abc import Callable
from typing import Any

from tf_syncdist.keras_hooks import compiled_steps
from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting
from tf_syncdist.strategies.runners.request import StepRequest
from tf_syncdist.worker.worker import Worker


class StepCompiler:
    """Compiles the `train_step` of a model that asks for XLA, or logs why that is impossible.

    Args:
        worker: Logs the reason.
        why_not_compiled: Runs a trial compilation for a model and one replica's batch.
        overlaps: Whether gradients can be sent during the backward pass, which needs segments.
    """

    def __init__(
        self, worker: Worker, why_not_compiled: Callable[[Any, Any], str], overlaps: bool
    ) -> None:
        self._worker, self._why_not_compiled, self._overlaps = worker, why_not_compiled, overlaps

    def compiled(
        self, request: StepRequest, step: Callable, weighting: ReplicaWeighting | None
    ) -> Callable:
        """Returns `step`, with a compiled forward and backward pass where that applies."""
        communicates = weighting is not None and weighting.planned.plan.all_reduces_in_step
        if request.call is None or not self.decide(request, communicates):
            return step
        link = None
        if self._overlaps and self._worker.has_rounds:
            link = self._worker.controller.all_reduces.plans.link_for_compiling()
        return compiled_steps.compiled(request.call.model, step, weighting, link)

    def decide(self, request: StepRequest, communicates: bool) -> bool:
        """Returns whether to compile a step. If that would fail, disables XLA for its model.

        Args:
            request: The step.
            communicates: Whether the code to be compiled contains an all-reduce.
        """
        call, worker = request.call, self._worker
        if call is None or not call.trains or request.fn != call.model.train_step:
            return False
        if not compiled_steps.compiles(call.model):
            return False
        # In `train_on_batch`, workers have not agreed on this, so each one finds out for itself.
        why_not = self._why_not_compiled(call.model, request.replica_batch(request.input.batch))
        if communicates and not why_not:
            why_not = "the step needs values from all workers before its update"
        if why_not:
            compiled_steps.give_up(call.model, worker, why_not if worker.is_chief else "")
        return not why_not
