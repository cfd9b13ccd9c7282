"""The last phase of the replica and elastic runners: makes a function a step of the job."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.step.eager_steps import EagerSteps
from tf_syncdist.step.step_graph import run_in_graph
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.strategies.runners.request import CallOnDevices, StepRequest
from tf_syncdist.tf_internals.lifted_functions import Lifted


@dataclasses.dataclass(frozen=True)
class StepExecutor:
    """Calls replica functions under the tracer, which extends their all-reduces to all workers."""

    tracer: StepTracer
    eager_steps: EagerSteps
    call_on_devices: CallOnDevices
    lifted: Lifted

    def announcing_trace(self) -> contextlib.AbstractContextManager:
        """Returns a context for `strategy.run`, which notifies the job if the call is a trace."""
        controller: Any = self.tracer.controller
        if tf.executing_eagerly():
            return contextlib.nullcontext()
        return controller.measurements.tracing(controller.run, controller.state.fit)

    def compute_or_replay(self, request: StepRequest, step: Callable) -> Any:
        """Computes `step` if its round is still open, and otherwise applies the stored sums.

        In a graph, it traces both alternatives, and each execution chooses between them.
        """
        args, kwargs, call = request.input.args, request.input.kwargs, request.call
        compute = functools.partial(self.call_on_devices, step, args, kwargs)
        if not tf.executing_eagerly():
            return run_in_graph(self.tracer, compute, (args, kwargs))
        model, is_standard = (None, False) if call is None else (call.model, call.is_standard)
        return self.eager_steps.run(request.fn, (args, kwargs), compute, model, is_standard)

    def run_inside_function(self, request: StepRequest) -> Any:
        """Turns `run(tf.function(f))` into a `tf.function` that calls `run(f)`.

        A trace that TensorFlow has cached would hide its all-reduces from the tracer.
        """
        function: Any = request.fn
        args = request.input.args if function.input_signature else request.input.wrapped_args()
        return self.lifted(function)(*args, **request.input.kwargs)
