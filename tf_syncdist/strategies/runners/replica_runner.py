"""Runs synchronous steps, in which each worker computes its own part of the global batch."""

import dataclasses
from collections.abc import Callable
from typing import Any

from tf_syncdist.strategies.runners.loop_batches import LoopBatches
from tf_syncdist.strategies.runners.loop_losses import LoopChecks
from tf_syncdist.strategies.runners.request import StepRequest
from tf_syncdist.strategies.runners.step_compiler import StepCompiler
from tf_syncdist.strategies.runners.step_executor import StepExecutor
from tf_syncdist.strategies.runners.step_losses import StepLosses
from tf_syncdist.tf_internals import graph_adapter


@dataclasses.dataclass(frozen=True)
class ReplicaRunner:
    """Runs the steps of `fit`, `train_on_batch` and custom loops on several workers."""

    losses: StepLosses
    compiler: StepCompiler
    executor: StepExecutor
    loop_checks: LoopChecks
    loop_batches: LoopBatches

    def run(self, request: StepRequest) -> Any:
        # 1. Plan the loss, so that the replicas' weighted gradients sum to that of one process.
        with self.executor.announcing_trace(), self.losses.planned(request) as weighting:
            if graph_adapter.is_tf_function(request.fn):
                return self.executor.run_inside_function(request)

            # 2. Build the function to trace: forward pass, backward pass and `optimizer.apply`.
            step = self.losses.corrected(request.fn)
            step = self.compiler.compiled(request, step, weighting)

            # 3. Trace it. `optimizer.apply` calls back into `step/update.py`, which all-reduces
            # the gradients (`UpdateSequence.all_reduce`) and updates the weights (`applier`).
            if request.call is None:
                return self._run_with_loop_checks(request, step)
            return self.executor.compute_or_replay(request, step)

    def _run_with_loop_checks(self, request: StepRequest, step: Callable) -> Any:
        """Warns if a custom loop scales its loss wrongly, or gives all workers the same batch."""
        with self.loop_batches.comparing((request.input.args, request.input.kwargs)):
            return self.executor.compute_or_replay(request, self.loop_checks.watched(step))
