"""Traces and analyzes a training step and its replay; `step_emission.py` then emits them.

`fn` is traced once, into a function of its own, which tells whether it has an exchange at all and
which optimizers apply the result. A function without exchange is called as it is.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.loss_weighting import doubts
from tf_syncdist.step import weight_decay
from tf_syncdist.step.carried_logs import NEEDS_UPDATE, CarrierChoice
from tf_syncdist.step.deferred_update_graph import DeferredUpdate
from tf_syncdist.step.step_emission import call_trace, emit_step
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.step.undo import VariablesToUndo
from tf_syncdist.tf_internals import graph_adapter, op_types, subgraphs, variable_adapter
from tf_syncdist.tf_internals.graph_analysis import graph_effects, update_rules
from tf_syncdist.tf_internals.variables import is_local


def run_in_graph(
    runs: StepTracer,
    fn: Callable[[], Any],
    inputs: Any,
    averaged: Sequence[tf.Variable] = (),
    keeps_in_lockstep: bool = False,
) -> Any:
    """Emits one run of a replica function into the graph that is being built.

    A run begins when its `inputs` are there: an iterator that has come to its end must not begin
    one. Variables are `averaged` at its end if it changes them without an optimizer. One that
    `keeps_in_lockstep` gets an exchange although it has no gradients.
    """
    site = TracedStep()
    is_keras_training = runs.replica_weighting is not None and not runs.stays_local()

    def trace() -> Any:
        def compute(schedule: tf.Tensor | None) -> Any:
            site.reset()
            site.schedule = schedule
            runs.fold_seed()
            with runs.at(site), graph_effects.ordering_calls():
                result = fn()
                runs.combine_assigned(averaged)
                if keeps_in_lockstep:
                    runs.keep_in_lockstep()
                site.logs = result
                site.all_reduce_ends = [op for end in site.all_reduce_ends for op in end.awaited()]
                return result

        has_schedules = runs.controller and runs.controller.all_reduces.plans.has_schedules
        needs_schedule = site.deferral is not None or has_schedules
        argument = tf.TensorSpec((), tf.int32) if needs_schedule else None
        traced = tf.function(compute, autograph=False).get_concrete_function(argument)
        site.schedule = None
        return traced

    traced, carrier = _trace(runs, site, trace)
    if is_keras_training and not averaged:
        updated = {id(v) for _, variables in site.updates for v in variables}
        apart = update_rules.come_apart(traced, runs.registry, updated)
        if apart:
            return run_in_graph(runs, fn, inputs, apart)
    if not site.exchanges and (runs.stays_local() or not graph_effects.has_exchange(traced)):
        if is_keras_training and not keeps_in_lockstep:
            # Workers have different rows, so their metrics must be combined as after any step.
            return run_in_graph(runs, fn, inputs, keeps_in_lockstep=True)
        site.deferral = None
        return _called_alone(runs, traced)
    check_not_compiled()
    site.variables = list(traced.graph.variables)
    writes = all_writes = graph_effects.count_writes(traced)
    if site.deferral is not None:
        update = site.deferral.whole_update
        all_writes = writes + graph_effects.count_writes(update)
        # What an optimizer holds is used there only; whoever takes over a state needs it as well.
        known = {id(v) for v in site.variables}
        site.variables += [v for v in update.graph.variables if id(v) not in known]
    site.written = [v for v in site.variables if all_writes[id(v)]]
    # A strategy that has traced a learner's step knows better.
    owned = [v.value for optimizer, _ in site.updates for v in optimizer.variables]
    site.rules = update_rules.of_kept(traced, runs.registry, owned) | site.rules
    runs.on_traced(site)
    executed = traced if carrier is None else carrier.apply()
    site.logs, site.all_reduce_ends = None, []
    if runs.all_reduces_gradients and not runs.is_undivided:
        _check_local_values(runs, site, traced)
    outputs = tf.nest.flatten(traced.structured_outputs, expand_composites=True)
    _check_outputs([o for o in outputs if tf.is_tensor(o)])

    # The replay must be inlined like the computed step. TensorFlow would optimize the parts
    # around the shared update differently, such as a moving average, and workers would diverge.
    apply = tf.function(lambda: runs.replay(site), autograph=False)
    replay, replayed = None, None
    if site.replay is not None:
        replay = apply.get_concrete_function()
    elif not runs.capabilities.shares_batch:
        # A stored result is only what they are corrected by.
        site.unlike_replay = runs.capabilities.shares_batch.why_not
    elif site.custom_update:
        site.unlike_replay = site.custom_update
    elif runs.is_undivided and _writes_table(traced):
        site.unlike_replay = "the step also writes a lookup table"
    else:
        try:
            replay = apply.get_concrete_function()
            replayed = graph_effects.count_writes(replay)
            site.unlike_replay = _first_difference(runs, site, writes, replayed)
        except Exception as e:  # noqa: BLE001 - whatever an optimizer of the user's own objects to
            site.unlike_replay = f"the optimizer cannot apply stored results ({e})"

    if runs.all_reduces_gradients:
        _prepare_undo(runs, site, writes, replayed)
    return emit_step(runs, site, executed, None if site.unlike_replay else replay, inputs)


def _prepare_undo(
    runs: StepTracer, site: TracedStep, computed: Counter[int], replayed: Counter[int] | None
) -> None:
    """Finds the variables that the step may write before its round proves incomplete."""
    assert site.written is not None and runs.controller is not None
    written = runs.registry.containers(site.written)
    written += [v for v in site.written if not runs.registry.knows(v)]
    last: set[int] = set()
    if site.deferral is not None:
        for variable in site.deferral.variables.values():
            if computed[id(variable_adapter.components(variable)[0])]:
                # Restoring it would undo a part of the previous step's update.
                runs.forbid_deferral(variable, "the forward pass")
            else:
                last.add(id(variable))
    elif site.carried is not None and site.carried.all_reduce is None:
        pass  # The all-reduce of the increments follows the update.
    elif replayed is not None and site.ends_with_update:
        *others, (optimizer, updated) = site.updates
        inner = getattr(optimizer, "inner_optimizer", optimizer)
        if inner.weight_decay is None or weight_decay.can_postpone(inner):
            slots = [v.value for v in optimizer.variables if len(v.shape)]
            shared = {id(v) for _, variables in others for v in variables}
            is_alone = all(other is not optimizer for other, _ in others)
            for variable in (*updated, *slots) if is_alone else ():
                copy = id(variable_adapter.components(variable)[0])
                if computed[copy] == replayed[copy] and id(variable) not in shared:
                    last.add(id(variable))
    site.is_undivided = runs.is_undivided
    site.variables_to_undo = undo = VariablesToUndo(written, site.all_optimizers, last)
    if site.deferral is not None or undo.accumulations:
        # The script runs between the first attempt at such a step and its repetition.
        outside = [v for v in site.variables if not runs.registry.knows(v)]
        undo.follow(runs.assignments, runs.registry.containers(site.variables), outside)


def _check_local_values(runs: StepTracer, site: TracedStep, traced: Any) -> None:
    """Finds the values of one worker's examples in what the loss analysis does not see."""
    if runs.replica_weighting is None:
        for variable in update_rules.unreduced_state(traced, runs.registry, site.rules):
            runs.say(
                f"the variable {variable.name.split(':')[0]!r} depends on each worker's examples, "
                "and all workers take worker 0's value after an epoch. To choose, create it with "
                "add_weight(..., aggregation='sum'), 'mean' or 'only_first_replica'"
            )
    updated = [variable for _, variables in site.updates for variable in variables]
    if site.custom_update and update_rules.updated_from_local_data(traced, runs.registry, updated):
        runs.report_doubt(doubts.LOCAL_UPDATE)


def _writes_table(traced: Any) -> bool:
    return any(op_types.writes_table(op.type) for op in subgraphs.operations_in(traced.graph))


def check_not_compiled() -> None:
    if graph_adapter.is_compiled():
        raise ValueError(
            "A training function cannot be compiled as a whole, because communication between "
            "workers calls Python code, which XLA cannot compile. Received: a training function in "
            "a tf.function(jit_compile=True). Remove jit_compile there, and compile only parts "
            "that do not communicate, such as the forward pass."
        )


def _called_alone(runs: StepTracer, traced: Any) -> Any:
    """Calls a function that is not a training step, after any deferred update."""
    if runs.capabilities.updates_at_once:
        return call_trace(traced)
    if graph_adapter.is_compiled():
        # XLA cannot call Python to apply the update.
        for variable in runs.registry.containers(traced.graph.variables):
            runs.forbid_deferral(variable, "a function with jit_compile=True")
        return call_trace(traced)
    with tf.control_dependencies([runs.token.read_value()]):
        settled = tf.numpy_function(runs.controller.deferred.settle, [], [])
    with tf.control_dependencies([settled]):
        return call_trace(traced)


def _trace(
    runs: StepTracer, site: TracedStep, trace: Callable[[], Any]
) -> tuple[Any, CarrierChoice | None]:
    """Traces a training function, and defers its update if the job and the function allow it."""
    capabilities, weighting = runs.capabilities, runs.replica_weighting
    if not (capabilities.updates_at_once or runs.stays_local()):
        site.deferral = DeferredUpdate(
            runs.strategy, runs.controller, runs.transfers, capabilities.must_defer
        )
        if weighting is not None and weighting.planned.plan.has_several_updates:
            site.deferral.refuse("the step has several updates")

    def analyzed() -> tuple[Any, CarrierChoice | None]:
        traced = trace()
        return traced, CarrierChoice(runs, site, traced) if runs.carries_metrics else None

    traced, carrier = analyzed()
    if site.deferral is None:
        return traced, carrier
    is_complete = site.deferral.check(traced.graph)
    if carrier is not None and carrier.all_reduce is None and not site.deferral.why_not:
        site.deferral.refuse(NEEDS_UPDATE)
        is_complete = False
    if why_not := site.deferral.why_not:
        site.deferral = None
        if site.exchanges:
            runs.controller.deferred.refuse(why_not)
    return (traced, carrier) if is_complete else analyzed()


def _first_difference(
    runs: StepTracer, site: TracedStep, computed: Counter[int], replayed: Counter[int]
) -> str:
    """Says what the function does that a replay of its updates does not, or nothing."""
    if site.changes_gradients:
        return "the step changes the gradients between their all-reduce and the optimizer"
    if site.exchanges != site.replayed_exchanges:
        return (
            "the step's all-reduces are not a fixed sequence of Keras optimizer calls (for "
            "example, they are in a condition or a loop, or gradients are applied by hand)"
        )
    inside = runs.registry.containers(site.variables)
    outside = [v for v in site.variables if not runs.registry.knows(v)]
    for variable in (*inside, *outside):
        # A replay gets the increments of a summed weight with the round's result.
        is_own = is_local(variable) or (site.carried and getattr(variable, "is_carried", False))
        copies = () if is_own else variable_adapter.components(variable)
        if any(computed[id(v)] != replayed[id(v)] for v in copies):
            return f"the step also writes the variable {variable.name.split(':')[0]!r}"
    return ""


def _check_outputs(tensors: Sequence[tf.Tensor]) -> None:
    for tensor in tensors:
        if tensor.dtype in (tf.variant, tf.resource):
            raise TypeError(
                "A training function must return numeric or string tensors, because a worker that "
                "skips a step returns its previous outputs. Received: a tensor of dtype "
                f"{tensor.dtype.name} ({tensor.name}). Do not return TensorArrays, datasets or "
                "iterators from the function passed to strategy.run."
            )
