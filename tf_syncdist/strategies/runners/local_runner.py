"""Runs the steps that involve no other worker."""

import dataclasses
from typing import Any

import tensorflow as tf

from tf_syncdist.keras_hooks.compiled_inference import compile_if_requested
from tf_syncdist.strategies.runners.request import CallOnDevices, StepRequest
from tf_syncdist.strategies.runners.step_compiler import StepCompiler
from tf_syncdist.strategies.runners.step_losses import StepLosses
from tf_syncdist.worker.worker import Worker


@dataclasses.dataclass(frozen=True)
class LocalRunner:
    """Runs `evaluate` and `predict`, and every step of a job with a single worker.

    Attributes:
        folds_seeds: Whether to give each device its own random numbers. A job of several workers
            does so when it traces a training step.
    """

    losses: StepLosses
    compiler: StepCompiler
    call_on_devices: CallOnDevices
    worker: Worker
    folds_seeds: bool

    def run(self, request: StepRequest) -> Any:
        if request.call is None or tf.executing_eagerly():
            return self._run(request)
        with request.call.around_trace(request.input.args[:1]):
            return self._run(request)

    def _run(self, request: StepRequest) -> Any:
        # 1. Plan the loss. It needs corrections only if several devices share the batch.
        with self.losses.planned(request) as weighting:
            # 2. Build the function to trace.
            step = self.losses.corrected(request.fn)
            if request.call is not None and request.call.trains:
                step = self.compiler.compiled(request, step, weighting)
            else:
                step = compile_if_requested(request.call, request.fn, step, self.worker)

            # 3. Trace it. Its optimizer, if any, all-reduces over the local devices and updates.
            given = request.input
            args = given.undivided_args() if self.losses.is_undivided else given.args
            try:
                return self.call_on_devices(step, args, given.kwargs)
            finally:
                # Afterwards, because the step may create its generators.
                if self.folds_seeds:
                    self.worker.seeds.fold()
