"""The central model of learners: what workers have in common, and rounds in which it moves.

How learners and the central model move, `mixing/averaging.py` says.
"""

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.mixing import averaging
from tf_syncdist.training.model_mixing.learners import Learners, LearnerStep, LearnerTracer
from tf_syncdist.training.step.common_variables import CommonState, optimizer_variables
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals import variables as vars_lib
from tf_syncdist.training.tf_internals.variables import Spec, VariableRegistry, untraced


class MixingState(CommonState):
    """The central model, and what goes with it.

    Workers begin with all of worker 0's variables. What optimizers hold differs from then on; a
    worker that takes over a state takes over the giver's first learner's.
    """

    def __init__(self, registry: VariableRegistry, learners: Learners) -> None:
        super().__init__(registry)
        self._learners = learners
        self._owned: set[int] = set()

    def unsynchronized(self, site: TracedStep) -> list[Spec]:
        # The optimizer that scales a loss is not seen, but the one within it.
        scales = filter(vars_lib.is_loss_scale, self._registry.containers(site.variables))
        self._owned |= {id(v) for v in (*optimizer_variables(site), *scales)}
        return super().unsynchronized(site)

    def assign_new(self, values: Sequence[np.ndarray | None]) -> None:
        super().assign_new(values)
        # Learners of another model, which is not new, stay where they are.
        self._learners.restart(self._new)

    def assign(self, values: Sequence[np.ndarray]) -> None:
        super().assign(values)
        self._learners.restart()

    def fingerprints(self, leave_out: set[int]) -> list[tuple[str, int]]:
        return super().fingerprints(leave_out | self._owned)


class CentralModel:
    """The model that a worker's learners make together with those of all others.

    Learners are corrected towards it, in one of so many runs.
    """

    def __init__(self, runs: LearnerTracer, rule: Callable[[], averaging.Rule]) -> None:
        self._runs, self._rule = runs, rule
        self._strategy = runs.strategy
        # The highest learning rate of each optimizer.
        self._highest: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()
        self._run = self._zeros("tf_syncdist_averaging_run", tf.int64)

    def _zeros(self, name: str, dtype: tf.DType, shape: Sequence[int] = ()) -> tf.Variable:
        """Makes a variable in the strategy's scope, so that a worker that joins takes it over."""

        def make() -> tf.Variable:
            with self._strategy.scope():
                return tf.Variable(tf.zeros(shape, dtype), trainable=False, name=name)

        made = untraced(make)
        found = adapter.components(made)[0]
        # Nobody else keeps it.
        found.distributed = made
        return found

    @property
    def runs_done(self) -> int:
        return int(self._run.numpy())

    @property
    def rounds_done(self) -> int:
        return -(-self.runs_done // self._rule().period)

    def emit(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        """Emits one run: a step of each learner and, if it is time, a round."""
        found = self._emit(step, compute)
        # A graph knows of what it reads; so whoever joins counts on from it.
        self._run.assign(self._run.read_value() + 1, read_value=False)
        return found

    def _emit(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        self._restart_if_rates_dropped(step)
        rule = self._rule()
        average = functools.partial(self.average, step.trained, rule, compute)
        if rule.period == 1:
            return average()
        return tf.cond(self._run.read_value() % rule.period == 0, average, compute)

    def close(self) -> None:
        """Ends what has begun, outside of runs; all workers do it at the same place."""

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

        restart = functools.partial(self._runs.learners.restart, step.trained)
        tf.cond(tf.reduce_any(drops), restart, lambda: None)

    def average(
        self,
        variables: Sequence[tf.Variable],
        rule: averaging.Rule,
        compute: Callable[[], Any] = lambda: None,
    ) -> Any:
        """Emits a round, and `compute` within it: what workers have to say travels meanwhile."""
        central = [adapter.components(v)[0] for v in variables]
        before = [z.read_value() for z in central]
        # What each learner takes on. Of additions TensorFlow makes one operation, which adds in the
        # order in which memory happens to be free: sums would differ in their last bit from run to
        # run. Differences it leaves alone.
        taken = [
            [
                averaging.correction_of(z, v.copies[number].read_value(), rule.correction)
                for v, z in zip(variables, before, strict=True)
            ]
            for number in range(self._runs.learners.count)
        ]
        sums: list[Any] = [0.0] * len(variables)
        for corrections in taken:
            sums = [total - one for total, one in zip(sums, corrections, strict=True)]
        if self._runs.site is not None:
            sums = self._runs.all_reduce(tf.distribute.ReduceOp.SUM, sums)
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
    """The steps between two rounds of what one function trains; it does not keep the variables.

    Where rounds do not wait for a slow worker, it leaves out the last steps before them.
    """

    def __init__(self, variables: Sequence[tf.Variable], period: int, count: tf.Variable) -> None:
        self._refs = [weakref.ref(v) for v in variables]
        self._period = self._planned = period
        # How many there were since the last round.
        self.count = count
        self._made = 0

    @property
    def variables(self) -> list[tf.Variable]:
        """Those that are still there."""
        return [v for ref in self._refs if (v := ref()) is not None]

    def rests(self) -> bool:
        """Returns whether the coming step is left out. The one before a round never is."""
        if self._planned == self._period:
            return False
        return self._planned - 1 <= int(self.count.numpy()) < self._period - 1

    def note(self, made: bool, round_over: bool, in_time: bool) -> None:
        """Counts a step, and plans the next ones if it was the last before a round."""
        self._made += made
        if round_over:
            given = (self._period, self._planned, self._made)
            self._planned, self._made = averaging.steps_to_make(*given, in_time), 0


class OuterRounds(CentralModel):
    """A central model with an optimizer of its own, from which all learners go on after a round.

    What one function trains has rounds of its own, so that functions may take turns.
    """

    def __init__(
        self,
        runs: LearnerTracer,
        rule: Callable[[], averaging.Rule],
        waits_for_all: bool,
        emit_step: Callable[[Callable[[], Any], Any], Any],
    ) -> None:
        super().__init__(runs, rule)
        self._waits_for_all, self._emit_step = waits_for_all, emit_step
        self._known: list[LocalSteps] = []
        # Closes the rounds of these.
        self._closing: tuple[list[LocalSteps], Callable[[], None]] = ([], lambda: None)
        self._count = self._zeros("tf_syncdist_rounds", tf.int64)

    @property
    def rounds_done(self) -> int:
        return int(self._count.numpy())

    def _emit(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        found = compute()
        trained = self._trained(step.trained)
        site = self._runs.site
        if site is not None:
            # A worker that is late leaves out its learners' steps.
            site.replay = functools.partial(self.emit, step, lambda: None)
            site.local_steps = None if self._waits_for_all else trained
        done = trained.count.read_value() + 1
        trained.count.assign(done, read_value=False)
        rule = self._rule()
        self._round_if(done % rule.period == 0, trained, rule)
        return found

    def close(self) -> None:
        known = [trained for trained in self._known if trained.variables]
        if known != self._closing[0]:
            emit = functools.partial(self._emit_open, known)
            run = functools.partial(self._emit_step, emit, [])
            self._closing = (known, tf.function(run, autograph=False))
        self._closing[1]()

    def _emit_open(self, known: Sequence[LocalSteps]) -> None:
        site = self._runs.site
        if site is not None:
            site.replay = functools.partial(self._emit_open, known)
        # What is delivered is the mean of the learners. Momentum would carry it beyond them, the
        # further the fewer steps there were.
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
