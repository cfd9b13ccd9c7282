"""What is known of one place in a program where training runs happen."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting.denominators import Denominators
from tf_syncdist.propagation.slices import ExchangePlan
from tf_syncdist.step import table_rows
from tf_syncdist.step.carried_variables import CarriedVariables
from tf_syncdist.step.deferred_update_graph import DeferredUpdate
from tf_syncdist.step.traced_updates import TracedUpdate
from tf_syncdist.step.undo import VariablesToUndo
from tf_syncdist.tf_internals import optimizer_adapter
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.graph_analysis.update_rules import UpdateRule

Updates = list[tuple[Any, list[tf.Variable]]]


def apply_updates(
    strategy: tf.distribute.Strategy, updates: Updates, tables: Collection[int]
) -> None:
    """Lets optimizers update what they have updated; stored results stand in for gradients."""

    def apply() -> None:
        for optimizer, variables in updates:
            by_value = {id(v.value): v for v in optimizer_adapter.trained_by(optimizer)}
            # Constraints and weight decay look at Keras' variables, not at TensorFlow's inside.
            keras_variables = [by_value.get(id(v), v) for v in variables]
            zeros = [table_rows.zeros(v.shape, v.dtype, id(v) in tables) for v in variables]
            optimizer.apply(zeros, keras_variables)

    with strategy.scope():
        strategy.extended.call_for_each_replica(apply)


def foreign_change(updates: Updates, before: Sequence[tuple[tf.Variable, np.ndarray]]) -> str:
    """Says which variable has changed that is not the optimizers', or nothing."""
    owned = {id(v) for _, variables in updates for v in variables}
    owned |= {id(v.value) for optimizer, _ in updates for v in optimizer.variables}
    for variable, value in before:
        # Bits, because a variable that is not a number is not equal to itself.
        if id(variable) not in owned and value.tobytes() != variable.numpy().tobytes():
            return f"the step also writes the variable {variable.name.split(':')[0]!r}"
    return ""


class TrainingFound(BaseException):
    """Unwinds an eager function when its first exchange shows that it is a training run."""


class TracedStep:
    """One place in a program where training runs happen: one trace of one replica function.

    Attributes:
        outputs: What the last computed run returned.
        unlike_replay: Why applying stored results through the optimizers is not all that the
            function does; empty if it is.
        variables: Variables that it uses; in an eager step, also those of branches not taken.
        written: Those of them that it writes; `None` in an eager step.
        optimizers: The optimizers that an eager step refers to, which are known before `updates`.
        accessed: While an eager step is computed, the variables that it has read or written so far.
        hidden: Those of the last computed step that `references.py` did not find.
        used: Identities of what programs know of both, which may stand for several copies.
        rules: How it updates metrics and what layers keep, by the identity of a variable's first
            copy.
        exchanges: For each exchange, in which conditions and loops it is.
        changes_gradients: Whether it changes gradients between their all-reduce and the optimizer.
        custom_update: Names its custom optimizer, as a reason against a replay; empty without one.
        plans: How exchanges are cut, by their numbers, where that is known in the trace.
        compressed: By the number of an update's first all-reduce, the indices of the gradients
            that are sent as low-rank factors. If there are any, a second all-reduce follows.
        exchanges_before_update: How many all-reduces precede its last update.
        is_undivided: Whether every worker computes the whole batch.
        variables_to_undo: Saves what it writes, in case that it has to be repeated.
        carried: The variables whose increments its rounds carry, if they do.
        logs: While it is analyzed, the tensors that it returns.
        all_reduce_ends: For each all-reduce, the operation of its trace that sends the last bucket.
        replayed_exchanges: Like `exchanges`, for a replay.
        shared_updates: Traced updates, which the computed run and its replay have in common.
        older_optimizers: Optimizers older than Keras 3; a replay knows nothing of them.
        updates: Optimizers in their order, with the variables that each of them updates.
        scales_loss: Whether a `LossScaleOptimizer` skips its update if the gradients overflow.
        tables: The identities of those variables whose reduced gradient is sparse.
        overwritten: The identities of the variables that an optimizer assigns their "gradients".
        averaged: Variables that it changes without an optimizer, if it has no graph.
        deferral: Its update, if that is made in the next run.
        schedule: While it is traced, an int32 that is 1 if the step is layered, and 0 otherwise. It
            is available only when the previous step's update has been applied.
        denominators: While an all-reduce of weighted gradients is emitted, their weights.
        replay: Emits what a run does that does not compute, if that is no update by optimizers.
        warm_up: Emits what a worker does that comes to a job, before anybody waits for it.
        graph: If a step that is called eagerly has one: what it was traced for, and the function.
        pieces: Its traces for one piece of a batch. TensorFlow would forget their Python functions.
        local_steps: A `LocalSteps` if some runs between two exchanges are left out.
    """

    def __init__(self, is_probe: bool = False) -> None:
        self.is_probe = is_probe
        self.eager_outputs: Any = None
        self.outputs: list[np.ndarray] | None = None
        self.averaged: list[tf.Variable] = []
        self.unlike_replay = ""
        self.synchronized = False
        self.variables: list[tf.Variable] = []
        self.optimizers: list[Any] = []
        self.accessed: dict[int, tf.Variable] | None = None
        self.hidden: list[tf.Variable] = []
        self.written: list[tf.Variable] | None = None
        self.used: set[int] = set()
        self.deferral: DeferredUpdate | None = None
        self.replay: Callable[[], Any] | None = None
        self.warm_up: Callable[[], None] | None = None
        self.graph: tuple[object, Callable] | None = None
        self.pieces: list[object] = []
        self.local_steps: Any = None
        self.is_undivided = False
        self.variables_to_undo = VariablesToUndo()
        self.carried: CarriedVariables | None = None
        self.reset()

    def reset(self) -> None:
        """Forgets what was found; TensorFlow traces again when variables were created."""
        self.exchanges: list[tuple[str, ...]] = []
        self.logs: Any = None
        self.all_reduce_ends: list[Any] = []
        self.exchanges_before_update = 0
        self.changes_gradients = False
        self.custom_update = ""
        self.plans: dict[int, ExchangePlan] = {}
        self.replayed_exchanges: list[tuple[str, ...]] = []
        self.compressed: dict[int, list[int]] = {}
        self.updates: Updates = []
        self.tables: set[int] = set()
        self.overwritten: set[int] = set()
        self.rules: dict[int, UpdateRule] = {}
        self.older_optimizers: list[object] = []
        self.scalers: dict[int, object] = {}
        self.scales_loss = False
        self.shared_updates: dict[tuple[int, ...], TracedUpdate] = {}
        if self.deferral is not None:
            self.deferral.begin_trace()
        self._begin(replaying=False)

    @property
    def all_optimizers(self) -> list[Any]:
        """Its Keras optimizers; one may occur twice."""
        return [*self.optimizers, *(optimizer for optimizer, _ in self.updates)]

    @property
    def may_give_zeros(self) -> bool:
        """Whether a worker without examples can replay; it may have gradients of earlier steps."""
        inner = (getattr(one, "inner_optimizer", one) for one, _ in self.updates)
        accumulates = any(one.gradient_accumulation_steps for one in inner)
        # An eager step knows its updates only after it has been computed once.
        is_known = bool(self.updates) or self.replay is not None
        return is_known and not (self.unlike_replay or accumulates)

    @property
    def allows_passes(self) -> bool:
        """Whether its all-reduces are sums over examples that only the optimizer uses."""
        if len(self.updates) != 1 or self.written is None or any(self.compressed.values()):
            return False
        if self.scalers:
            # An overflow in one pass would have to discard what the others have accumulated.
            return not (self.unlike_replay or self.variables_to_undo.accumulations)
        return len(self.exchanges) == 1 and self.ends_with_update

    @property
    def ends_with_update(self) -> bool:
        """Whether the last all-reduce is that of the last update, and is executed at most once."""
        is_last = 0 < self.exchanges_before_update == len(self.exchanges)
        return is_last and all("Cond" in graph for graph in self.exchanges[-1])

    def name_of(self, exchange: int, tensor: int) -> str:
        """Returns the name of the variable that a tensor of an exchange is for, if known."""
        exchanges_each = 2 if self.scalers else 1
        regular = len(self.exchanges) == exchanges_each * len(self.updates)
        if not regular or exchange // exchanges_each >= len(self.updates):
            return ""
        optimizer, variables = self.updates[exchange // exchanges_each]
        if tensor >= len(variables):
            return ""
        by_value = {id(v.value): v.path for v in optimizer_adapter.trained_by(optimizer)}
        return by_value.get(id(variables[tensor]), "")

    def begin_replay(self) -> None:
        self.replayed_exchanges = []
        self._begin(replaying=True)

    def _begin(self, replaying: bool) -> None:
        self.root = tf.compat.v1.get_default_graph()
        self.schedule: tf.Tensor | None = None
        self.last_exchange: graph_effects.Emitted | None = None
        self.denominators: Denominators | None = None
        self.num_updates = 0
        self.replaying = replaying
