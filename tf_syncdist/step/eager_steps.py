"""Executes training steps eagerly: in custom loops, and with `run_eagerly=True`."""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.step.carried_logs import carry_in_eager_step
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.traced_step import TracedStep, TrainingFound, foreign_change
from tf_syncdist.step.undo import VariablesToUndo
from tf_syncdist.tf_internals import overriding, variable_adapter
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.known_code.references import references_of
from tf_syncdist.tf_internals.known_code.stock_steps import is_stock_step
from tf_syncdist.tf_internals.variables import is_local, synchronized

_HIDDEN_VARIABLE = (
    "the eager step uses the variable {!r}, which could not be found before the step. The workers "
    "synchronize it only after a step has used it, so the result may differ from that of one "
    "process. Make it an attribute of the model, or pass it to the step as an argument"
)


class EagerSteps:
    """Runs step functions eagerly, and records their all-reduces and updates for later replay."""

    def __init__(self, tracer: StepTracer, controller: RunController) -> None:
        self._tracer, self._controller = tracer, controller
        self._sites: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()

    def run(
        self, given: Callable, inputs: Any, fn: Callable[[], Any], model: Any, is_standard: bool
    ) -> Any:
        """Executes one step of a replica function eagerly.

        `given` is the user's original function, which identifies the call site, and `inputs` holds
        its arguments. `model` is `None` in a custom loop. With `is_standard`, the function is
        Keras' own `train_step`.
        """
        # Each attribute access creates a new bound method, so use its object and function as keys.
        owner, function = getattr(given, "__self__", given), getattr(given, "__func__", given)
        sites = self._sites.setdefault(owner, weakref.WeakKeyDictionary())
        if function not in sites:
            # Variables that a Keras step assigns may need averaging even if it has no other
            # all-reduce.
            is_step = is_standard or self._tracer.replica_weighting is not None
            outputs = [] if is_step else self._outputs_without_all_reduce(fn)
            if outputs:
                return outputs[0]
            sites[function] = TracedStep()
        traced_step = sites[function]
        # The same function may train another model in each step.
        roots = (given, inputs, model)
        self._find_variables(traced_step, roots)
        if (extent := self._tracer.context.extent) is not None:
            self._controller.reports.describe_input(batch_size=extent.shape[0])
        if carries := self._tracer.carries_metrics:
            carry_in_eager_step(self._tracer, traced_step, has_computed=False)
        mode = self._controller.begin(traced_step, *self._tracer.shares)
        with self._tracer.at(traced_step):
            if mode is Mode.COMPUTE:
                self._compute(traced_step, fn, model if is_standard else None, roots)
            elif mode is Mode.REPLAY:
                self._tracer.replay(traced_step)
            else:
                self._skip(traced_step, model)
        if carries and mode is Mode.COMPUTE:
            # The step may have built its metrics.
            carry_in_eager_step(self._tracer, traced_step, has_computed=True)
        self._controller.finish(traced_step, [])
        return traced_step.eager_outputs

    def _skip(self, traced_step: TracedStep, model: Any) -> None:
        """Lets a restarted worker, which skips its first steps, complete an epoch."""
        self._tracer.on_traced(traced_step)
        if traced_step.eager_outputs is None and model is not None:
            # In a replica, reading the metrics involves no other worker.
            with self._tracer.strategy.scope():
                on_replicas = self._tracer.strategy.extended.call_for_each_replica
                traced_step.eager_outputs = on_replicas(model.get_metrics_result)

    def _find_variables(self, traced_step: TracedStep, roots: tuple) -> None:
        found, traced_step.optimizers, _ = references_of(*roots)
        copies = (c for v in (*found, *traced_step.hidden) for c in variable_adapter.components(v))
        variables = self._tracer.registry.containers(copies)
        traced_step.variables = [c for v in variables for c in variable_adapter.components(v)]
        traced_step.used = set(map(id, variables))
        traced_step.synchronized, traced_step.is_undivided = False, self._tracer.is_undivided
        traced_step.variables_to_undo = undo = VariablesToUndo(variables, traced_step.optimizers)
        if undo.accumulations:
            outside = [v for v in found if not self._tracer.registry.knows(v)]
            undo.follow(self._tracer.assignments, variables, outside)

    @contextlib.contextmanager
    def _adding_variables(self, traced_step: TracedStep, roots: tuple) -> Iterator[None]:
        """Adds the variables that a step creates, and those that it uses through hidden paths."""
        existing = self._tracer.registry.alive()
        accessed: dict[int, tf.Variable] = {}
        with overriding.changed(traced_step, {"accessed": accessed}):
            yield
        if not traced_step.hidden and accessed.keys() <= traced_step.used:
            return
        # A new variable without a reference is a temporary one, such as a perturbed input.
        missed = accessed.keys() - set(map(id, references_of(*roots).variables))
        traced_step.hidden = [v for v in existing if id(v) in missed]
        for variable in synchronized(traced_step.hidden)[:1]:
            self._tracer.say(_HIDDEN_VARIABLE.format(variable.name.split(":")[0]))
        self._find_variables(traced_step, roots)

    def _compute(
        self, traced_step: TracedStep, fn: Callable[[], Any], model: Any, roots: tuple
    ) -> None:
        earlier, training = traced_step.updates, model is not None
        found = [] if earlier else self._tracer.registry.alive()
        before = [(v, v.numpy()) for v in found if not is_local(v)]
        recorded = dict(vars(traced_step))
        traced_step.reset()
        try:
            with graph_effects.ordering_calls(), self._adding_variables(traced_step, roots):
                traced_step.eager_outputs = fn()
        except BaseException:
            # The repetition of an incomplete round may be replayed from the last complete record.
            vars(traced_step).update(recorded)
            raise
        if self._tracer.replica_weighting is not None:
            updated = {id(v) for _, variables in traced_step.updates for v in variables}
            traced_step.averaged = traced_step.averaged or [
                v
                for v, value in before
                if v.trainable
                and v.dtype.is_floating
                and id(v) not in updated
                and (
                    id(v) in traced_step.overwritten
                    or (not training and value.tobytes() != v.numpy().tobytes())
                )
            ]
            self._tracer.combine_assigned(traced_step.averaged)
        expected = len(traced_step.updates) + len(traced_step.scalers)
        expected += sum(map(bool, traced_step.compressed.values()))
        # Steps that accumulate gradients, or whose gradients overflow, update nothing.
        traced_step.updates = traced_step.updates or earlier
        self._tracer.on_traced(traced_step)
        if not training:
            traced_step.unlike_replay = "the step runs eagerly and is not Keras' own train_step"
        elif traced_step.replay is None and traced_step.custom_update:
            traced_step.unlike_replay = traced_step.custom_update
        elif traced_step.replay is None and len(traced_step.exchanges) != expected:
            traced_step.unlike_replay = "the step has all-reduces outside of a Keras optimizer"
        elif traced_step.updates and not earlier:
            observed = foreign_change(traced_step.updates, before)
            traced_step.unlike_replay = observed or _possible_change(model, traced_step)
        elif not traced_step.updates:
            traced_step.unlike_replay = "the optimizer has not applied an update yet"

    def _outputs_without_all_reduce(self, fn: Callable[[], Any]) -> list[Any]:
        """Returns `[fn()]`, or `[]` if `fn` turns out to be a training step.

        In that case, it restores the variables.
        """
        probe = TracedStep(is_probe=True)
        self._tracer.ops.was_outside = False
        copies = [c for v in self._tracer.registry.alive() for c in variable_adapter.components(v)]
        with self._controller.up_to_date():
            before = [(c, c.read_value()) for c in copies]
        try:
            with self._tracer.at(probe):
                return [fn()]
        except TrainingFound:
            pass
        except tf.errors.OpError:
            # The all-reduce is in a tf.function that was traced in another step.
            if not self._tracer.ops.was_outside:
                raise
        for variable, value in before:
            variable.assign(value)
        return []


def _possible_change(model: Any, traced_step: TracedStep) -> str:
    """Names a replicated variable that custom code could write in a later step, if there is one."""
    if is_stock_step(model):
        return ""
    updated = {id(v) for _, variables in traced_step.updates for v in variables}
    for weight in model.weights:
        if id(weight.value) not in updated and not is_local(weight.value):
            return f"the step runs custom code eagerly, which may write {weight.path!r}"
    return ""
