"""Builds the graph that averages learners (local model replicas) into the central model.

The update rules are in `mixing/averaging.py`.
"""

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.mixing import averaging
from tf_syncdist.step.common_variables import CommonState, optimizer_variables
from tf_syncdist.step.runtime.divergence import VariableKey
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.strategies.learners.learners import Learners, LearnerStep, LearnerTracer
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals import variables as vars_lib
from tf_syncdist.tf_internals.variables import Spec, VariableRegistry, untraced

# Starts the names of the variables that `CentralModel` creates.
_PREFIX = "tf_syncdist_"


class MixingState(CommonState):
    """The training state that workers synchronize under model averaging.

    All workers start with worker 0's variables. Their optimizer states then diverge, and are
    excluded from consistency checks. A worker that restores its state from a peer receives the
    optimizer state of that peer's first learner.
    """

    def __init__(self, registry: VariableRegistry, learners: Learners) -> None:
        super().__init__(registry)
        self._learners = learners
        self._owned: set[int] = set()

    def _used_by(self, traced_step: TracedStep) -> list[tf.Variable]:
        # The first step that needs one of the central model's own variables creates it. A worker
        # that has restored an earlier `fit` therefore creates them in another order.
        used = super()._used_by(traced_step)
        of_script = [v for v in used if not v.name.startswith(_PREFIX)]
        # `getattr` would read a metric variable, and so start a reduction.
        moves = (vars(variable).get("move") for variable in of_script)
        ranks = {id(move.distributed): rank for rank, move in enumerate(moves) if move is not None}
        private = (v for v in used if v.name.startswith(_PREFIX))
        return [*of_script, *sorted(private, key=lambda v: (v.name, ranks.get(id(v), 0)))]

    def unsynchronized(self, traced_step: TracedStep) -> list[Spec]:
        # `site.updates` lists only the inner optimizer of a `LossScaleOptimizer`.
        scales = filter(vars_lib.is_loss_scale, self._registry.containers(traced_step.variables))
        self._owned |= {id(v) for v in (*optimizer_variables(traced_step), *scales)}
        return super().unsynchronized(traced_step)

    def assign_new(self, values: Sequence[np.ndarray | None]) -> None:
        super().assign_new(values)
        # Reset only the new variables; the learners of other models keep their values.
        self._learners.restart(self._new)

    def assign(self, values: Sequence[np.ndarray | None]) -> None:
        super().assign(values)
        self._learners.restart()

    def fingerprints(self, leave_out: set[int]) -> list[tuple[VariableKey, int]]:
        return super().fingerprints(leave_out | self._owned)


class CentralModel:
    """The model that tracks the average of all learners (local model replicas) in the job.

    Every `period` steps, each learner is pulled towards it.
    """

    def __init__(self, tracer: LearnerTracer, rule: Callable[[], averaging.Rule]) -> None:
        self._tracer, self._rule = tracer, rule
        self._strategy = tracer.strategy
        # The highest learning rate of each optimizer.
        self._highest: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()
        self._step = self._zeros("tf_syncdist_averaging_run", tf.int64)

    def _zeros(self, name: str, dtype: tf.DType, shape: Sequence[int] = ()) -> tf.Variable:
        """Creates a zero variable in the strategy's scope, so that joining workers receive it."""

        def make() -> tf.Variable:
            with self._strategy.scope():
                return tf.Variable(tf.zeros(shape, dtype), trainable=False, name=name)

        made = untraced(make)
        found = variable_adapter.components(made)[0]
        # Keep the distributed variable alive; nothing else references it.
        found.distributed = made
        return found

    @property
    def runs_done(self) -> int:
        return int(self._step.numpy())

    @property
    def rounds_done(self) -> int:
        return -(-self.runs_done // self._rule().period)

    def emit(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        """Builds the graph of one step of all local learners, with averaging when it is due."""
        found = self._emit(step, compute)
        # The explicit read registers the counter with the graph, so joining workers receive it.
        self._step.assign(self._step.read_value() + 1, read_value=False)
        return found

    def _emit(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        self._restart_if_rates_dropped(step)
        rule = self._rule()
        average = functools.partial(self.average, step.trained, rule, compute)
        if rule.period == 1:
            return average()
        return tf.cond(self._step.read_value() % rule.period == 0, average, compute)

    def close(self) -> None:
        """Completes a partial averaging period. All workers must call it after the same step."""

    def _restart_if_rates_dropped(self, step: LearnerStep) -> None:
        if self._rule().momentum:
            return
        optimizers: dict[Any, None] = dict.fromkeys(o for o, _ in step.updates)
        drops = []
        for optimizer in optimizers:
            if optimizer not in self._highest:
                self._highest[optimizer] = self._zeros("tf_syncdist_highest_rate", tf.float32)
            rate, highest = tf.cast(optimizer.learning_rate, tf.float32), self._highest[optimizer]
            dropped = averaging.restarts(rate, highest.read_value())
            highest.assign(tf.where(dropped, rate, tf.maximum(rate, highest)), read_value=False)
            drops.append(dropped)

        restart = functools.partial(self._tracer.learners.restart, step.trained)
        tf.cond(tf.reduce_any(drops), restart, lambda: None)

    def average(
        self,
        variables: Sequence[tf.Variable],
        rule: averaging.Rule,
        compute: Callable[[], Any] = lambda: None,
    ) -> Any:
        """Builds one averaging round, whose all-reduce overlaps with the steps in `compute`."""
        central = [variable_adapter.components(v)[0] for v in variables]
        before = [z.read_value() for z in central]
        # The correction of each learner. The sums below use subtraction, because TensorFlow fuses
        # additions into one op whose order depends on memory reuse, which is not bit-reproducible.
        taken = [
            [
                averaging.correction_of(z, v.copies[number].read_value(), rule.correction)
                for v, z in zip(variables, before, strict=True)
            ]
            for number in range(self._tracer.learners.count)
        ]
        sums: list[Any] = [0.0] * len(variables)
        for corrections in taken:
            sums = [total - one for total, one in zip(sums, corrections, strict=True)]
        if self._tracer.site is not None:
            sums = self._tracer.all_reduce(tf.distribute.ReduceOp.SUM, sums)
        found = compute()
        after = [self._moved(*moving, rule) for moving in zip(variables, before, sums, strict=True)]
        for number, corrections in enumerate(taken):
            for variable, model, correction in zip(variables, after, corrections, strict=True):
                if rule.restarts:
                    variable.copies[number].assign(model, read_value=False)
                else:
                    variable.copies[number].assign_add(correction, read_value=False)
        for variable, model in zip(central, after, strict=True):
            variable.assign(model, read_value=False)
        return found

    def _moved(
        self, variable: tf.Variable, model: tf.Tensor, total: tf.Tensor, rule: averaging.Rule
    ) -> tf.Tensor:
        if not rule.momentum:
            return averaging.moved(model, 0.0, total, rule)[0]
        if variable.move is None:
            variable.move = self._zeros("tf_syncdist_move", variable.dtype, variable.shape)
        model, moved = averaging.moved(model, variable.move.read_value(), total, rule)
        variable.move.assign(moved, read_value=False)
        return model


class LocalSteps:
    """Counts and plans the local steps that one step function takes between two averaging rounds.

    If rounds do not wait for stragglers, a slow worker skips steps near the end of the period to
    arrive in time. The trained variables are referenced weakly.
    """

    def __init__(self, variables: Sequence[tf.Variable], period: int, count: tf.Variable) -> None:
        self._refs = [weakref.ref(v) for v in variables]
        self._period = self._planned = period
        # Number of steps since the last round.
        self.count = count
        self._made = 0

    @property
    def variables(self) -> list[tf.Variable]:
        """The trained variables that have not been garbage-collected."""
        return [v for ref in self._refs if (v := ref()) is not None]

    def rests(self) -> bool:
        """Returns whether to skip the next step. The last step of a period is never skipped."""
        if self._planned == self._period:
            return False
        return self._planned - 1 <= int(self.count.numpy()) < self._period - 1

    def note(self, made: bool, round_over: bool, in_time: bool) -> None:
        """Counts a step; after an averaging round, plans how many steps the next period takes."""
        self._made += made
        if round_over:
            given = (self._period, self._planned, self._made)
            self._planned, self._made = averaging.steps_to_make(*given, in_time), 0


class OuterRounds(CentralModel):
    """A central model that an outer optimizer updates; learners restart from it after each round.

    Each set of trained variables has its own step counter, so that step functions can alternate.
    """

    def __init__(
        self,
        tracer: LearnerTracer,
        rule: Callable[[], averaging.Rule],
        waits_for_all: bool,
        emit_step: Callable[[Callable[[], Any], Any], Any],
    ) -> None:
        super().__init__(tracer, rule)
        self._waits_for_all, self._emit_step = waits_for_all, emit_step
        self._known: list[LocalSteps] = []
        # The `tf.function` of `close`, by the step counters that it was traced for.
        self._closing: dict[tuple[LocalSteps, ...], Callable[[], None]] = {}
        self._count = self._zeros("tf_syncdist_rounds", tf.int64)

    @property
    def rounds_done(self) -> int:
        return int(self._count.numpy())

    def _emit(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        found = compute()
        trained = self._trained(step.trained)
        traced_step = self._tracer.site
        if traced_step is not None:
            # A late worker skips its learners' steps.
            traced_step.replay = functools.partial(self.emit, step, lambda: None)
            traced_step.local_steps = None if self._waits_for_all else trained
        done = trained.count.read_value() + 1
        trained.count.assign(done, read_value=False)
        rule = self._rule()
        self._round_if(done % rule.period == 0, trained, rule)
        return found

    def close(self) -> None:
        # A worker that has restored an earlier `fit` does not have the counters of that one.
        pending = tuple(t for t in self._known if t.variables and t.count.numpy())
        if pending not in self._closing:
            emit = functools.partial(self._emit_open, pending)
            step = functools.partial(self._emit_step, emit, [])
            self._closing = {k: f for k, f in self._closing.items() if all(t.variables for t in k)}
            self._closing[pending] = tf.function(step, autograph=False)
        self._closing[pending]()

    def _emit_open(self, known: Sequence[LocalSteps]) -> None:
        traced_step = self._tracer.site
        if traced_step is not None:
            traced_step.replay = functools.partial(self._emit_open, known)
        # The final model is the plain mean of the learners. Outer momentum would overshoot it,
        # especially after a short period.
        mean = averaging.Rule(self._strategy.correction, restarts=True)
        for trained in known:
            self._round_if(trained.count.read_value() > 0, trained, mean)

    def _trained(self, variables: Sequence[tf.Variable]) -> LocalSteps:
        for known in self._known:
            if [id(v) for v in known.variables] == [id(v) for v in variables]:
                return known
        count = self._zeros("tf_syncdist_local_steps", tf.int64)
        self._known = [known for known in self._known if known.variables]
        self._known.append(LocalSteps(variables, self._rule().period, count))
        return self._known[-1]

    def _round_if(self, condition: tf.Tensor, trained: LocalSteps, rule: averaging.Rule) -> None:
        def begin() -> None:
            self.average(trained.variables, rule)
            trained.count.assign(0, read_value=False)
            self._count.assign(self._count.read_value() + 1, read_value=False)

        tf.cond(condition, begin, lambda: None)
