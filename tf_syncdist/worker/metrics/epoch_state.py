"""Combines metrics and other per-worker state after an epoch, and compares the weights.

One reduction carries everything that is combined: metrics, and state that training writes
outside of an optimizer, such as the statistics of batch normalization. Fingerprints of the weights
find a worker that has diverged.

If the rounds carry the metrics (`step/runtime/totals.py`), that reduction adds only the increments
of the steps since the last round, which exist with gradient accumulation.
"""

import contextlib
import contextvars
import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import numpy as np
import tensorflow as tf

from tf_syncdist.propagation.variable_names import unnumbered
from tf_syncdist.step.common_variables import CommonState, carried_variables
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.divergence import VariableKey, WeightFingerprints
from tf_syncdist.step.runtime.interfaces import Column, Parts, Total
from tf_syncdist.tf_internals import variable_adapter, variables
from tf_syncdist.tf_internals.graph_analysis.update_rules import UpdateRule, joint
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination, Term
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.metrics import combining
from tf_syncdist.worker.metrics.lost_metrics import LostMetrics

_METRICS = Collective("metrics")
_ASSIGNED_WEIGHTS = Collective("assigned weights")
_WEIGHTS = Collective("weights after an epoch")

_VariablesById = weakref.WeakValueDictionary[int, tf.Variable]
# While the logs of a step are computed: the values that the metrics had after it, by their `id`s.
_earlier_values = contextvars.ContextVar[Mapping[int, np.ndarray]]("tf_syncdist_metric_values")


class EpochState:
    """Combines metrics across workers when they are read, and caches them until the next step.

    Attributes:
        last_step: The number of steps at the last reduction.
        weight: How many steps this worker had computed since the reduction before that one.
        present: The workers that contributed to the last reduction.
        forward_seconds: By worker, its time for a forward pass at the last reduction, or 0.
        logs: The means of the logs that come from no metric, if that reduction has had them.
        covers_whole_batches: Whether every worker computes all examples in the current call.
    """

    def __init__(
        self,
        session: Session,
        state: CommonState,
        controller: RunController,
        log: Callable[[str], None],
    ) -> None:
        self._session = session
        self._state = state
        self._controller = controller
        self._lost_metrics = LostMetrics(session, log)
        self._metrics = _VariablesById()
        # State that layers and user code update in training, and the subset that is always
        # averaged. Recurrent states are never combined, because they belong to each worker's own
        # examples.
        self._kept = _VariablesById()
        self._averages = _VariablesById()
        # Optimizer variables. They are remembered because a nested tf.function is traced only once,
        # so its updates are not seen when the outer function is retraced.
        self._owned = _VariablesById()
        self._rules: dict[int, UpdateRule] = {}
        # All workers must reduce the same variables, whenever their garbage collectors run.
        self._retained: dict[int, tf.Variable] = {}
        self._watched: set[int] = set()
        self.last_step = self.weight = self._compared_step = 0
        self.covers_whole_batches = False
        self.present: Sequence[int] = ()
        self.logs: dict[str, float] = {}
        self.forward_seconds = np.zeros(session.config.num_workers)
        # How many steps this worker had computed at the last reduction.
        self._computed = 0
        # How often the script had assigned weights at the last reduction.
        self._assignments = 0
        # For each metric variable: the combined value, and this worker's local values at that time.
        self._sums: dict[int, tuple[np.ndarray, list[np.ndarray]]] = {}
        # The same from earlier `fit` calls, valid until a step uses the variable again.
        self._earlier_sums: dict[int, tuple[np.ndarray, list[np.ndarray]]] = {}

    def add(
        self,
        used: list[tf.Variable],
        written: list[tf.Variable],
        owned: list[tf.Variable],
        rules: dict[int, UpdateRule],
        averages: list[tf.Variable],
    ) -> None:
        """Registers a step's metrics and layer state, to combine across workers after an epoch.

        `rules` maps the `id` of a variable's first per-device copy to the way the step updates it.
        """
        self._averages |= {id(v): v for v in averages}
        self._owned |= {id(v): v for v in owned}
        for variable in written:
            may_differ = variables.is_kept(variable) or variables.is_recurrent_state(variable)
            if may_differ and id(variable) not in self._owned:
                self._kept[id(variable)] = variable
        for variable in used:
            self._watch(variable)
            rule = rules.get(id(variable_adapter.components(variable)[0]))
            if rule is not None:
                self._rules[id(variable)] = joint({rule, self._rules.get(id(variable), rule)})
            if variable_adapter.is_sync_on_read(variable):
                self._metrics[id(variable)] = variable
                combining.prepare_metric(variable, self._rules.get(id(variable)))
                doubt = combining.doubt(variable, self._rules.get(id(variable)))
                if doubt and not self.covers_whole_batches:
                    self._controller.notices.say_once(doubt)
        self._retained |= {id(v): v for v in used if self.combines(v)}

    def _watch(self, variable: tf.Variable) -> None:
        """Forgets a variable once it is freed, because a new one may get its `id`."""
        if id(variable) not in self._watched:
            self._watched.add(id(variable))
            weakref.finalize(variable, self._forget, id(variable)).atexit = False

    def _forget(self, variable: int) -> None:
        self._watched.discard(variable)
        for known in (self._rules, self._sums, self._earlier_sums):
            known.pop(variable, None)

    def column_of(self, variable: tf.Variable) -> Column:
        """Describes how the increments of a metric or a summed weight make up its total."""
        rule, name = self._rules.get(id(variable)), unnumbered(variable.name)
        shape = tuple(variable.shape.as_list())
        if not variable_adapter.is_sync_on_read(variable):
            return Column(name, shape, Combination.SUM)
        if not (self.covers_whole_batches or variable.covers_whole_batches):
            return Column(name, shape, combining.of_parts(variable, rule))
        combination = Combination.SUM if rule is UpdateRule.ADDED else Combination.ONE
        return Column(name, shape, combination, is_shared=True)

    def synchronize(self, compares: bool = True, is_joint: bool = True) -> None:
        """Combines metrics and layer state across workers, if a step has run since the last time.

        With `compares`, it also checks the weights for divergence, which is too slow for every
        batch. Without it, it does so only if any worker's script has assigned weights. Unless
        the call `is_joint`, the other workers may never make it.
        """
        with self._controller.up_to_date():
            done, computed = self._controller.run, self._controller.measurements.computed_steps
        if done > self.last_step:
            self.weight = computed - self._computed
            self.last_step, self._computed = done, computed
            self._reduce(compares, is_joint)
            self._controller.state.freeze(compares)
            self._compared_step = done if compares else self._compared_step

    @property
    def is_pending(self) -> bool:
        """Whether a step has run since the last reduction."""
        return self._controller.run > self.last_step

    def end_epoch(self) -> None:
        """Like `synchronize`, but also compares the weights if the last reduction has not."""
        self.synchronize()
        if self._compared_step != self.last_step:
            self._compared_step = self.last_step
            self.compare_weights(_WEIGHTS.at(self._controller.run, self.last_step))
            self._controller.state.freeze()

    def fingerprints(self, excluded: Sequence[tf.Variable] = ()) -> WeightFingerprints:
        """Returns the fingerprints of all variables that must be identical on all workers."""
        state, found = self._state, self.hashes(excluded)
        assigned = state.take_assigned()
        return WeightFingerprints(self._session, self._controller, found, assigned, state.has_nan)

    def hashes(self, excluded: Sequence[tf.Variable] = ()) -> list[tuple[VariableKey, int]]:
        """Returns the key and the hash of each of those variables."""
        with self._controller.up_to_date() as variables:
            return variables.fingerprints({*self._kept, *map(id, excluded)})

    def no_fingerprints(self) -> WeightFingerprints:
        """Stands in for `fingerprints` where comparing the weights would take too long."""
        return WeightFingerprints(self._session, self._controller)

    def compare_weights(self, collective: Collective) -> None:
        """Resyncs this worker if it has diverged. All workers must call it after the same step."""
        weights = self.fingerprints()
        reduced = self._session.collectives.reduce(collective, weights.terms)
        weights.resync(weights.compare_with_majority(collective, reduced))

    def combines(self, variable: tf.Variable) -> bool:
        """Returns whether a variable is combined across workers after an epoch."""
        is_known = id(variable) in self._metrics or id(variable) in self._kept
        return is_known and not variables.is_recurrent_state(variable)

    @property
    def kept(self) -> list[tf.Variable]:
        """The variables other than metrics that current steps write outside of an optimizer."""
        return [v for key, v in self._kept.items() if key in self._state.usage.current]

    def contributions(self, combined: Sequence[tf.Variable]) -> tuple[list[Term], float]:
        """Returns this worker's values and weight for the epoch-end cross-worker reduction."""
        weight = max(self._controller.measurements.computed_steps - self._computed, 1)
        return [
            self._term(variable, variables.read_copies(variable)) for variable in combined
        ], weight * self._share

    @property
    def _share(self) -> int:
        """The relative size of this worker's batches, by which its means are weighted."""
        shares = self._session.worker_shares
        return shares[self._session.config.worker] if shares else 1

    def forget_steps(self) -> None:
        """Excludes all steps so far from the next reduction, after a failed or skipped `fit`."""
        self.last_step = self._controller.run
        self._computed = self._controller.measurements.computed_steps
        self._sums.clear()
        self.retire_metrics()

    def retire_metrics(self) -> None:
        """Stops combining the metrics of the steps so far, but keeps their combined values."""
        usage = self._state.usage
        for variable in usage.current.copy():
            self._earlier_sums.pop(variable, None)
        self._earlier_sums |= self._sums
        self._sums, self._retained = {}, {}
        usage.clear()

    def begin_step(self) -> None:
        """Drops the combined values of the current metrics, which the step will change."""
        self._sums.clear()
        self._lost_metrics.begin_step()

    def forget_sums(self, metrics: Iterable[tf.Variable]) -> None:
        """Drops the combined values of a model's metric variables when its evaluation begins."""
        for variable in metrics:
            self._sums.pop(id(variable), None)
            self._earlier_sums.pop(id(variable), None)

    def read(self, variable: tf.Variable, may_all_reduce: bool) -> tf.Tensor | None:
        """Returns a metric variable's value over all workers, or `None` to use the local value.

        `may_all_reduce` allows communication with other workers; it must be false during
        evaluation.
        """
        if (value := _earlier_values.get({}).get(id(variable))) is not None:
            return tf.constant(value, variable.dtype)
        if variable.is_carried and variable.total is not None:
            with self._controller.up_to_date():
                return tf.constant(carried_variables.estimate(variable), variable.dtype)
        # A worker that has rejoined does not know the metrics of models that were trained earlier.
        is_recent = id(variable) in self._state.usage.in_epoch and not variable.is_carried
        if may_all_reduce and is_recent and id(variable) in self._metrics:
            self.synchronize(is_joint=False)
        found = self._sums.get(id(variable))
        if found is None and id(variable) not in self._state.usage.current:
            found = self._earlier_sums.get(id(variable))
        if found is None:
            return None
        total, held = found
        # The cached value is stale if the variable has been reset or updated since.
        if not all(map(np.array_equal, held, variables.read_copies(variable))):
            return None
        return tf.constant(total, variable.dtype)

    @contextlib.contextmanager
    def reading(self, values: Mapping[int, np.ndarray]) -> Iterator[None]:
        """Returns a context in which `read` returns these values, by their variables' `id`s."""
        with _earlier_values.set(values):
            yield

    def hold(self, metrics: Sequence[tf.Variable], values: Sequence[np.ndarray]) -> None:
        """Makes `read` return `values` for these metric variables until the variables change."""
        for variable, value in zip(metrics, values, strict=True):
            self._watch(variable)
            self._sums[id(variable)] = (value, variables.read_copies(variable))

    def _reduce(self, compares: bool, is_joint: bool) -> None:
        # Workers that joined late do not have the variables of previously trained models.
        usage = self._state.usage
        trained = usage.take_recent()
        if not self._session.config.elastic:
            trained |= usage.in_epoch
        metrics, kept = (
            [v for key, v in known.items() if key in trained]
            for known in (self._metrics, self._kept)
        )
        kept = [v for v in kept if not variables.is_recurrent_state(v)]
        every = [*metrics, *kept]
        self._retained |= {id(v): v for v in every}
        weights = self.fingerprints() if compares else self.no_fingerprints()
        assignments, self._assignments = self._assignments, self._state.count_assignments()
        has_assigned = not compares and assignments != self._assignments
        seconds = np.zeros_like(self.forward_seconds)
        seconds[self._session.config.worker] = self._controller.measurements.speed.forward_seconds
        others = [(Combination.LARGEST, has_assigned), (Combination.SUM, seconds), *weights.terms]
        repeats, increments = self._controller.repeats, self._controller.all_reduces.increments
        for attempt in itertools.count():
            held = [variables.read_copies(v) for v in every]
            terms = [self._term(v, copies) for v, copies in zip(every, held, strict=True)]
            names = [
                (unnumbered(v.name), v.shape.as_list(), combination.name)
                for v, (combination, _) in zip(every, terms, strict=True)
            ]
            logs = np.append(increments.logs + np.zeros(len(increments.log_keys)), increments.share)
            terms += [(Combination.LARGEST, repeats.holdings()), (Combination.SUM, logs), *others]
            collective = _METRICS.at(self._controller.run, self.last_step, attempt)
            reduced = self._session.collectives.reduce(
                collective, terms, self.weight * self._share, layout=names
            )
            *common, holdings, logs, has_any_assigned, self.forward_seconds, _, _ = reduced.values
            if (parts := repeats.check_parts(holdings, is_joint)) is not Parts.RECOMPUTED:
                break
        means = (logs[:-1] / logs[-1]).tolist() if logs[-1] else []
        self.present, self.logs = (
            reduced.workers,
            dict(zip(increments.log_keys, means, strict=False)),
        )
        if parts is Parts.LOST or not all(v.is_carried for v in metrics):
            self._lost_metrics.warn(reduced.workers, self.covers_whole_batches)
        else:
            self._lost_metrics.forget()
        weights.resync(weights.compare_with_majority(collective, reduced))
        if has_any_assigned:
            self.compare_weights(_ASSIGNED_WEIGHTS.at(self._controller.run, self.last_step))
        values = [c.astype(copies[0].dtype) for c, copies in zip(common, held, strict=True)]
        for variable, value, copies in zip(metrics, values, held, strict=False):
            self._sums[id(variable)] = (value, copies)
            if variable.is_carried and is_joint:
                own = carried_variables.over_devices(variable, variable.column, copies)
                variable.total = Total(np.asarray(value), own)
        if is_joint:
            repeats.update.counted_until = self.last_step
        if reduced.weight and not self._controller.step.is_ahead:
            variables.assign(kept, values[len(metrics) :])
            self._state.now_common(kept)

    def _term(self, variable: tf.Variable, copies: list[np.ndarray]) -> Term:
        """Returns a variable's reduction and this worker's contribution, from its `copies`."""
        rule = self._rules.get(id(variable))
        if self.covers_whole_batches:
            combination = Combination.ONE
        elif id(variable) in self._metrics:
            combination = combining.of_metric(variable, rule)
        elif id(variable) in self._averages:
            combination = Combination.MEAN
        else:
            combination = combining.of_state(variable, rule)
        if combination in (Combination.SUM, Combination.INCREASES):
            is_metric = combination is Combination.SUM
            own = combining.over_replicas(combination, copies) if is_metric else copies[0]
            # Every worker's sum began with the same value, which counts once.
            start = variable.start if is_metric else self._state.last_common(variable)
            total = variable.total or Total(start, start)
            current = total.including(np.asarray(own, np.float64), combination)
            pair = [np.broadcast_to(each, own.shape) for each in (total.value, current)]
            return Combination.INCREASES, pair
        if variable.is_carried and variable.total is not None:
            return combination, carried_variables.estimate(variable)
        if combination is Combination.ONE:
            return combination, copies[0]
        return combination, combining.over_replicas(combination, copies)
