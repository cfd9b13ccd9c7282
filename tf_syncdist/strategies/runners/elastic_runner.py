"""Runs elastic steps, in which the connected workers split each global batch among themselves."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting
from tf_syncdist.step.batch_statistics import MIN_NORMALIZED_ROWS
from tf_syncdist.step.elastic.elastic_controller import SUBDIVISION
from tf_syncdist.step.elastic.elastic_steps import ElasticTracer
from tf_syncdist.step.elastic.pieces import PiecesOfBatch, max_equal_pieces
from tf_syncdist.strategies.runners.loop_losses import LoopChecks
from tf_syncdist.strategies.runners.request import StepRequest
from tf_syncdist.strategies.runners.step_compiler import StepCompiler
from tf_syncdist.strategies.runners.step_executor import StepExecutor
from tf_syncdist.strategies.runners.step_losses import StepLosses
from tf_syncdist.tf_internals import graph_adapter
from tf_syncdist.tf_internals.variables import is_batch_statistic


@dataclasses.dataclass(frozen=True)
class ElasticRunner:
    """Runs the steps of `fit`, `train_on_batch` and custom loops with `elastic=True`.

    Attributes:
        pieces: The number of pieces (per-replica batches) in a global batch.
        adapts_pieces: Whether that number is a default, which may be adapted to the model.
    """

    losses: StepLosses
    compiler: StepCompiler
    executor: StepExecutor
    loop_checks: LoopChecks
    tracer: ElasticTracer
    pieces: int
    adapts_pieces: bool

    def run(self, request: StepRequest) -> Any:
        # 1. Plan the loss. Each piece counts as a replica.
        with self.losses.planned(request) as weighting:
            if graph_adapter.is_tf_function(request.fn):
                return self.executor.run_inside_function(request)

            # 2. Build the function to trace, for one piece.
            step = self.losses.corrected(request.fn)
            if request.call is None:
                step = self.loop_checks.watched(step)
            # XLA compiles only the stages between the all-reduces.
            compiles = self.compiler.decide(request, communicates=False)

            # 3. Trace it, in a loop that sums the gradients of this worker's pieces. One
            # all-reduce and one update follow the loop; see `elastic/elastic_steps.py`.
            split = self._splitter(request, weighting, compiles)
            cache_key = request.call and request.call.model.train_function
            step = self.tracer.in_pieces(step, split, compiles, cache_key)
            return self.executor.compute_or_replay(request, step)

    def _splitter(
        self, request: StepRequest, weighting: ReplicaWeighting | None, compiles: bool
    ) -> Callable[[tuple], PiecesOfBatch]:
        """Returns the function that splits the step's arguments into pieces."""
        call = request.keras3_call
        if call is None or weighting is None:
            return functools.partial(PiecesOfBatch, max_pieces=self.pieces)
        planned, min_rows, subdivision = weighting.planned, 1, 1
        if self.adapts_pieces:
            allows_any_size = planned.holds_for_all_sizes and not planned.plan.all_reduces_in_step
            if any(is_batch_statistic(weight.value) for weight in call.model.weights):
                min_rows = MIN_NORMALIZED_ROWS
            elif allows_any_size and not compiles:
                subdivision = SUBDIVISION
        needs_equal_sizes = planned.depends_on_size or planned.needs_static_size
        if needs_equal_sizes and call.global_batch_size:
            self._warn_of_idle_workers(call.global_batch_size)
        return functools.partial(
            PiecesOfBatch,
            max_pieces=self.pieces,
            min_rows=min_rows,
            preparer=request.preparer,
            is_of_keras=True,
            subdivision=subdivision,
            equal_sizes=needs_equal_sizes,
        )

    def _warn_of_idle_workers(self, size: int) -> None:
        count = max_equal_pieces(size, self.pieces)
        if count < self.tracer.strategy.num_workers:
            self.tracer.say(
                f"only {count} worker(s) can share a batch of {size}, because the step needs "
                f"pieces of one static size. Use a multiple of {self.pieces} as the batch size"
            )
