"""Emits a traced training step into the caller's graph.

    ask the controller what this step does
    apply the previous step's update, if that was deferred
    if the round is still open:      compute   forward pass, backward pass, all-reduce
    else if it has closed:           replay    fetch the stored sums
    else:                            skip      the worker's state already contains the step
    apply this step's update, unless it is deferred
    report the step to the controller

An update that can never be deferred is a part of the first two branches instead.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.step.runtime.compilations import StepFunction
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.step.xla_shapes import XlaShapes
from tf_syncdist.tf_internals import graph_adapter, guarded_calls, op_types, subgraphs
from tf_syncdist.tf_internals.graph_analysis import graph_effects

_FLAG = tf.TensorSpec((), tf.bool)


class _Decision(NamedTuple):
    """What one execution of the step does. As specs, arrays or tensors."""

    computes: Any = _FLAG
    replays: Any = _FLAG
    updates_before: Any = _FLAG
    updates_after: Any = _FLAG
    schedule: Any = tf.TensorSpec((), tf.int32)


def emit_step(
    tracer: StepTracer, site: TracedStep, traced: Any, replay: Callable | None, inputs: Any
) -> Any:
    """Emits a step, and returns its outputs.

    Args:
        tracer: The strategy's tracer.
        site: What is known about the step.
        traced: The concrete function that computes the step.
        replay: The one that replays it; `None` if the step must always be computed.
        inputs: The step's arguments. An iterator that has reached its end must not begin a step.
    """
    decision, deferral = _emit_decision(tracer, site, traced, inputs), site.deferral
    schedule, captured = decision.schedule, traced.captured_inputs
    if deferral is not None:
        captured, updated = deferral.emit_before_step(decision.updates_before, captured)
        with tracer.transfers.on_host():
            # The step sends nothing before it has this argument.
            schedule = guarded_calls.after(updated, schedule)

    def previous_outputs() -> Any:
        if replay is not None:
            tf.cond(decision.replays, replay, lambda: None)
        # Only a step that is skipped before any other has no outputs to return.
        return graph_effects.remembered(traced.structured_outputs, lambda: site.outputs)

    # tf.switch_case would send a batch that is on a GPU through the host.
    outputs = tf.cond(
        decision.computes, lambda: call_trace(traced, schedule, captured), previous_outputs
    )
    done = subgraphs.latest(op_types.CONDITIONS)
    if deferral is not None:
        with tf.control_dependencies([done]):
            done = deferral.emit_after_step(decision.updates_after)
    with tf.control_dependencies([done]):
        _emit_finish(tracer, site, outputs)
    return outputs


def call_trace(traced: Any, schedule: tf.Tensor | int = 0, captured: Any = None) -> Any:
    """Calls the trace of a replica function, whose only argument, if any, is the schedule."""
    (spec,), _ = traced.structured_input_signature
    arguments = [] if spec is None else [tf.convert_to_tensor(schedule)]
    return graph_adapter.call_with(traced, arguments, captured or traced.captured_inputs)


def _emit_decision(tracer: StepTracer, site: TracedStep, traced: Any, inputs: Any) -> _Decision:
    controller: Any = tracer.controller
    shapes = XlaShapes(traced, inputs, len(tracer.strategy.extended.worker_devices))
    function = StepFunction(shapes.uses_xla, map(id, site.variables))
    num_shapes, extent = len(shapes.tensors), tracer.context.extent
    sizes = [] if extent is None else [tf.shape(extent)[0]]

    def begin(*arrays: np.ndarray) -> list[np.ndarray]:
        if sizes:
            controller.reports.describe_input(batch_size=int(arrays[0]))
            arrays = arrays[1:]
        signatures = shapes.signatures(arrays[:num_shapes])
        controller.measurements.compilations.expect(function, signatures)
        mode = controller.begin(site, *arrays[num_shapes:])
        decision = _Decision(
            computes=mode in (Mode.COMPUTE, Mode.CONTINUE),
            replays=mode is Mode.REPLAY,
            updates_before=mode is Mode.CONTINUE,
            updates_after=site.deferral is not None and site.deferral.follows_step(mode),
            schedule=np.int32(controller.step.is_layered),
        )
        return list(map(np.array, decision))

    given = tf.nest.flatten(inputs, expand_composites=True)
    ready = [tracer.token.read_value(), *filter(tf.is_symbolic_tensor, given)]
    if (warm_up := site.warm_up) is not None:
        with tf.control_dependencies(ready):
            (is_cold,) = graph_adapter.call_python(
                lambda: [np.array(controller.is_cold(site))], [], [_FLAG]
            )
        tf.cond(is_cold, warm_up, lambda: None)
        ready.append(subgraphs.latest(op_types.CONDITIONS))
    with tf.control_dependencies(ready):
        arguments = [*sizes, *shapes.tensors, *tracer.shares]
        return _Decision(*graph_adapter.call_python(begin, arguments, _Decision(), "begin_run"))


def _emit_finish(tracer: StepTracer, site: TracedStep, outputs: Any) -> None:
    controller: Any = tracer.controller

    def finish(*arrays: np.ndarray) -> list[np.ndarray]:
        controller.finish(site, arrays)
        return []

    tensors = list(filter(tf.is_tensor, tf.nest.flatten(outputs, expand_composites=True)))
    with tf.control_dependencies([graph_adapter.call_python(finish, tensors, [])]):
        tracer.token.assign_add(1, read_value=False)
        # The controller may have applied the update, or restored the variables from a peer.
        guarded_calls.barrier(variable.handle for variable in site.written or ())
