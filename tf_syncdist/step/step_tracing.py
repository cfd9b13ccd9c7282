"""Records the all-reduces and updates of a training step while it is traced.

`all_reduce_ops.py` emits their operations, `step_graph.py` builds the graph of a step from the
records, `eager_steps.py` executes steps without a graph, and `update.py` has the optimizer's part.
"""

import contextlib
import dataclasses
import functools
import hashlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting import doubts
from tf_syncdist.loss_weighting.denominators import Denominators
from tf_syncdist.loss_weighting.replica_count import ReplicaCount
from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting
from tf_syncdist.loss_weighting.weighting import as_complex, as_real, times
from tf_syncdist.step import carried_variables, table_rows
from tf_syncdist.step.all_reduce_ops import AllReduceOps
from tf_syncdist.step.batch_statistics import BatchStatistics
from tf_syncdist.step.context import StepContext
from tf_syncdist.step.host_transfers import HostTransfers
from tf_syncdist.step.lone_steps import LoneSteps
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.totals import Column
from tf_syncdist.step.step_capabilities import StepCapabilities
from tf_syncdist.step.traced_step import TracedStep, TrainingFound, apply_updates
from tf_syncdist.step.undo import Assignments
from tf_syncdist.step.update import UpdateSequence
from tf_syncdist.tf_internals import (
    graph_adapter,
    layer_adapter,
    number_variables,
    variable_adapter,
)
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.replicas import WorkerReplicaContext
from tf_syncdist.tf_internals.variables import VariableRegistry

_SUM = tf.distribute.ReduceOp.SUM


@dataclasses.dataclass(frozen=True)
class TracerHost:
    """What a tracer needs of its strategy.

    Attributes:
        strategy: The strategy; only its public interface is used.
        registry: The variables that were created in its scope.
        workers_in_update: N, the number of workers whose gradients make up an update.
        stays_local: Returns whether steps involve no other worker now, as in `evaluate`.
        on_traced: Called with each training step once it is known what the step does.
        read_metric: Returns a metric variable's value over all workers, or `None` if it is local.
        column_of: Describes how the workers' values of a metric or a summed weight are combined.
        say: Prints a message for the user, once.
    """

    strategy: tf.distribute.Strategy
    registry: VariableRegistry
    workers_in_update: int
    stays_local: Callable[[], bool]
    on_traced: Callable[[TracedStep], None]
    read_metric: Callable[[tf.Variable], tf.Tensor | None]
    column_of: Callable[[tf.Variable], Column]
    say: Callable[[str], None]


class StepTracer:
    """Turns `strategy.run(fn)` into training steps of a job.

    Args:
        host: What it needs of the strategy.
        capabilities: What its steps may do.
        compression: The dtype in which float32 values are sent.

    Attributes:
        compression: The argument.
        controller: Takes the worker through its steps; set only in a job of several workers.
        updates: Handles the updates of optimizers.
        batch_statistics: How batch normalization treats the replicas.
        program_counts_replicas: Whether the program has read `num_replicas_in_sync` outside a step.
        token: Orders the steps in a graph: every step reads it first and writes it last.
    """

    update_class = UpdateSequence

    def __init__(
        self,
        host: TracerHost,
        capabilities: StepCapabilities,
        compression: tf.DType | None = None,
    ) -> None:
        self.strategy, self.registry = host.strategy, host.registry
        self.stays_local, self.on_traced = host.stays_local, host.on_traced
        self.read_metric, self.column_of, self.say = host.read_metric, host.column_of, host.say
        self.assignments = Assignments()
        self.controller: RunController | None = None
        self.capabilities = capabilities
        self.program_counts_replicas = False
        self.context = StepContext()
        self.batch_statistics = BatchStatistics()
        self.updates = self.update_class(self)
        self._workers_in_update = host.workers_in_update
        self.compression = compression
        with tf.init_scope():
            self.token = tf.Variable(0, dtype=tf.int64, trainable=False, name="tf_syncdist_run")
        self.lone_steps = LoneSteps(self.token)

    @property
    def _active_controller(self) -> RunController:
        assert self.controller is not None
        return self.controller

    @functools.cached_property
    def ops(self) -> AllReduceOps:
        return AllReduceOps(self._active_controller, lambda: self.transfers)

    @property
    def transfers(self) -> HostTransfers:
        """Places the transfers of the graph that is being traced."""
        # A job that overlaps has slow links, so few of its sums are in shared memory.
        return HostTransfers(self.strategy.extended.worker_devices, not self.capabilities.overlaps)

    @property
    def all_reduces_gradients(self) -> bool:
        """Whether an update combines the gradients of several workers."""
        return isinstance(self.controller, RunController) and bool(self.capabilities.shares_batch)

    @property
    def carries_metrics(self) -> bool:
        """Whether the rounds of the current step carry the increments of its metrics."""
        if self.replica_weighting is None or self.stays_local() or not self.all_reduces_gradients:
            return False
        return self._active_controller.repeats.are_enabled

    @property
    def can_weight_gradients(self) -> bool:
        """Whether the aggregator can weight each worker's gradients by a loss's denominator."""
        return bool(self.capabilities.weights_gradients)

    @property
    def replicas_in_update(self) -> ReplicaCount:
        """The number of replicas over which the loss of an update is averaged."""
        return ReplicaCount(self._workers_in_update * len(self.strategy.extended.worker_devices))

    def count_if_alone(self) -> None:
        """Counts a step locally if there is no aggregation service to count it."""
        if self.controller is None:
            self.lone_steps.emit_count()

    # The step on the current thread; see `StepContext`.

    @property
    def site(self) -> TracedStep | None:
        return self.context.site

    @property
    def replica_weighting(self) -> ReplicaWeighting | None:
        return self.context.replica_weighting

    @property
    def piece(self) -> tf.Tensor | None:
        return self.context.piece

    @property
    def is_undivided(self) -> bool:
        return self.context.is_undivided

    @property
    def shares(self) -> Sequence[tf.Tensor]:
        """Each device's fraction of the global batch; empty if all replicas have the same."""
        return () if self.replica_weighting is None else self.replica_weighting.shares

    @property
    def _site(self) -> TracedStep:
        assert self.site is not None
        return self.site

    def at(self, site: TracedStep | None) -> contextlib.AbstractContextManager:
        return self.context.changed(site=site)

    def scaling(
        self, replica_weighting: ReplicaWeighting | None
    ) -> contextlib.AbstractContextManager:
        return self.context.changed(replica_weighting=replica_weighting)

    def carried(self) -> Callable[[], contextlib.AbstractContextManager]:
        """Returns a context factory that copies this thread's step state to a replica's thread."""
        return functools.partial(
            self.context.changed,
            site=self.site,
            replica_weighting=self.replica_weighting,
            is_inference=self.stays_local(),
        )

    @contextlib.contextmanager
    def probing(self, probe: Any) -> Iterator[None]:
        """Provides a replica context for a trace that will never be executed."""
        # It reads the variables of this worker's first replica, and has id 0 on every worker.
        first = self.strategy.worker_index * len(self.strategy.extended.worker_devices)
        with (
            self.context.changed(
                site=None, replica_weighting=probe, piece=tf.constant(0), is_probe=True
            ),
            self.updates.suspended(),
            WorkerReplicaContext(self.strategy, first, self),
        ):
            yield

    def report_doubt(self, doubt: str) -> None:
        """Raises a `ValueError` if a divided step may be inexact, unless the job accepts that."""
        if self.capabilities.is_exact and self.replica_weighting is not None:
            raise ValueError(doubts.late_refusal(doubt))
        self.say(doubts.inexact(doubt))

    def can_skip_all_reduce(self, optimizer: Any) -> bool:
        """Returns whether an optimizer can apply gradients that the step has already reduced."""
        # Only an all-reduce gives devices mirrored values, and repairs a new worker's accumulators.
        inner = getattr(optimizer, "inner_optimizer", optimizer)
        accumulates = getattr(inner, "gradient_accumulation_steps", None)
        return len(self.strategy.extended.worker_devices) == 1 and not accumulates

    @contextlib.contextmanager
    def applying_reduced_gradients(self) -> Iterator[None]:
        """Returns a context in which an optimizer applies gradients without an all-reduce."""
        if self.site is not None:
            self.site.changes_gradients = True
        with self.scaling(None), self.updates.of_reduced_gradients():
            yield

    def fold_seed(self) -> None:
        """Makes the seed of the current graph differ between workers, if the program set one."""
        seed = tf.compat.v1.get_default_graph().seed
        worker = self.strategy.worker_index
        if seed is not None and worker and not self.is_undivided:
            digest = hashlib.blake2b(f"{seed} {worker}".encode(), digest_size=4).digest()
            tf.random.set_seed(int.from_bytes(digest, "little") >> 1)

    def replay(self, site: TracedStep) -> None:
        """Applies a completed round's stored results instead of computing the step."""
        site.begin_replay()
        try:
            with self.at(site):
                if site.replay is None:
                    apply_updates(self.strategy, site.updates, site.tables)
                else:
                    site.replay()
        finally:
            site.replaying = False

    def is_replaying(self) -> bool:
        return self.site is not None and self.site.replaying

    def defers_update(self) -> bool:
        """Returns whether the sums of the gradients reach only the step's `DeferredUpdate`."""
        deferral = None if self.site is None else self.site.deferral
        return deferral is not None and not deferral.why_not

    def awaited_results(self) -> list[tf.Operation]:
        """Returns operations that complete once all earlier all-reduces have their results."""
        site = self._site
        if site.last_exchange is not None:
            return site.last_exchange.awaited()
        # Gradients follow the previous step's deferred update anyway, through the forward pass.
        if site.deferral is None or site.schedule is None or self.updates.reduces_gradients:
            return []
        with self.transfers.on_host():
            return [tf.identity(site.schedule).op]

    def leaves_worker(self) -> bool:
        """Returns whether a reduction now covers all workers, not only this one's devices."""
        is_in_step = self.controller is not None and self.site is not None
        return is_in_step and not self.updates.is_reduced and not self.stays_local()

    # Reductions over all workers.

    @contextlib.contextmanager
    def weighted_by(self, denominators: Denominators) -> Iterator[None]:
        """Returns a context whose all-reduce sums values that are multiplied by `denominators`."""
        # With several devices, another thread emits the all-reduce, so this is not thread-local.
        # A trial compilation has no step.
        site = self.site or TracedStep()
        site.denominators = denominators
        try:
            yield
        finally:
            site.denominators = None

    def all_reduce(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list:
        """Reduces values over all workers; they are already summed over this one's devices."""
        site = self._site
        if site.is_probe:
            raise TrainingFound
        if any(value.dtype.is_complex for value in values):
            return self._all_reduce_complex(reduce_op, values)
        wire = self._with_weight(site, self.updates.restore_sparsity(values))
        wire = [self._as_sent(value) for value in wire]
        wire = [v if v.shape.is_fully_defined() else tf.convert_to_tensor(v) for v in wire]
        # Only an optimizer gets sparse results, and only in a traced step. An eager step is
        # replayed with dense ones, which might round differently.
        allows_sparse = self.updates.reduces_gradients and site.root.building_function
        stay_sparse = [allows_sparse and isinstance(v, tf.IndexedSlices) for v in values]
        if site.deferral is not None and not site.replaying:
            nesting = graph_effects.nesting(site.root)
            are_gradients = self.updates.reduces_gradients and reduce_op == _SUM
            held = site.deferral.hold(values, wire, stay_sparse, are_gradients, bool(nesting))
            if held is not None:
                site.exchanges.append(nesting)
                return held
        if site.deferral is not None and site.replaying and self.updates.reduces_gradients:
            # The update follows the replay, and does not use these values.
            site.replayed_exchanges.append(graph_effects.nesting(site.root))
            return values
        results = self._sum_over_workers(site, wire)
        # Compressed values are widened before anything is computed from them.
        results = [self._as_summed(r, v) for r, v in zip(results, values, strict=True)]
        results = [
            result if is_sparse else table_rows.to_dense(result, value.shape)
            for result, value, is_sparse in zip(results, values, stay_sparse, strict=True)
        ]
        if reduce_op == tf.distribute.ReduceOp.MEAN:
            results = [r / tf.cast(int(self.replicas_in_update), r.dtype) for r in results]
        return [tf.cast(r, v.dtype) for r, v in zip(results, values, strict=True)]

    def _all_reduce_complex(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list:
        if self._site.deferral is not None:
            self._site.deferral.refuse("the step has complex gradients")
        dense = [as_real(tf.convert_to_tensor(value)) for value in values]
        with self.updates.of_other_values():
            sums = self.all_reduce(reduce_op, dense)
        pairs = zip(sums, values, strict=True)
        return [as_complex(total) if value.dtype.is_complex else total for total, value in pairs]

    def keep_in_lockstep(self) -> None:
        """Adds an empty all-reduce, so that a step without gradients still synchronizes."""
        self.all_reduce(_SUM, [tf.zeros([1])])

    def combine_assigned(self, variables: Sequence[tf.Variable]) -> None:
        """Gives all workers one value for weights that each device has assigned for itself.

        That is the mean, weighted by examples. Variables that an optimizer overwrites get the
        maximum instead, as they do in Keras when gradients are accumulated.
        """
        overwritten = [v for v in variables if self.updates.is_overwritten(v)]
        averaged = [v for v in variables if not self.updates.is_overwritten(v)]
        for group, combine in ((averaged, self._means), (overwritten, self._maxima)):
            for variable, value in zip(group, combine(group) if group else (), strict=True):
                for component in variable_adapter.components(variable):
                    component.assign(value)

    def _means(self, variables: Sequence[tf.Variable]) -> list[tf.Tensor]:
        scale, weighted = self.replica_weighting, []
        assert scale is not None
        for variable in variables:
            used = variable_adapter.components(variable)[: 1 if self.is_undivided else None]
            copies = itertools.zip_longest(used, scale.shares)
            weighted.append(tf.add_n([scale.parts(c.read_value(), share) for c, share in copies]))
        return self.all_reduce(_SUM, weighted)

    def _maxima(self, variables: Sequence[tf.Variable]) -> list[tf.Tensor]:
        """Computes cross-worker maxima with a sum all-reduce: each worker fills one table row."""
        mine = tf.one_hot(self.strategy.worker_index, self.strategy.num_workers, dtype=tf.float64)
        tables = []
        for variable in variables:
            used = variable_adapter.components(variable)[: 1 if self.is_undivided else None]
            own = tf.reduce_max([copy.read_value() for copy in used], 0)
            own = tf.reshape(tf.cast(own, tf.float64), [1, -1])
            # Under a cutoff, each slice lacks its own rows, and is scaled to make up for them. So
            # every value is sent next to a 1, which shows both.
            tables.append(mine[:, None, None] * tf.stack([own, tf.ones_like(own)], axis=-1))
        maxima = []
        for variable, table in zip(variables, self.all_reduce(_SUM, tables), strict=True):
            values, factors = tf.unstack(table, num=2, axis=-1)
            rows = tf.where(factors > 0, values / factors, -np.inf)
            largest = tf.reshape(tf.reduce_max(rows, 0), variable.shape)
            maxima.append(tf.cast(largest, variable.dtype))
        return maxima

    def all_finite(self, optimizer: Any, finite: tf.Tensor) -> tf.Tensor:
        """Returns whether the gradients of a `LossScaleOptimizer` are finite on all workers."""
        if self.leaves_worker():
            finite = self._finite_on_all_workers(optimizer, finite)
        if self.all_reduces_gradients and self.site is not None and not self.stays_local():
            # Only a skipped step calls Python, and the optimizer branches on this value anyway.
            tf.cond(finite, lambda: None, self._emit_overflow_report)
        return finite

    def _emit_overflow_report(self) -> None:
        def report() -> list[np.ndarray]:
            self._active_controller.reports.describe_input(has_overflowed=True)
            return []

        graph_adapter.call_python(report, [], [])

    def _finite_on_all_workers(self, optimizer: Any, finite: tf.Tensor) -> tf.Tensor:
        site, overflows = self._site, tf.cast([tf.logical_not(finite)], tf.int32)
        (total,) = self.all_reduce(_SUM, [overflows])
        if not site.replaying:
            withhold = self._active_controller.all_reduces.keep_unless_known
            (total,) = self.ops.emit(site, withhold, [overflows, total], [total])
        # A replay has to go through the outer optimizer.
        site.scalers[id(optimizer.inner_optimizer)] = optimizer
        return tf.equal(total[0], 0)

    # Events that `replicas.py` reports.

    def on_gradient_of_exchange(self) -> None:
        if not self.capabilities.waits_for_all:
            raise ValueError(
                "An all-reduce in the forward pass, as in BatchNormalization(synchronized=True), "
                f"requires all workers, but {self.capabilities.waits_for_all}, or remove the "
                "all-reduce or `synchronized=True`."
            )

    def on_variable(self, variable: tf.Variable) -> None:
        if not self.capabilities.updates_at_once:
            variable.on_use = self.apply_deferred_update
        variable.on_access = self._record_access
        variable.before_assignment = self._before_assignment
        self.registry.add(variable)

    def _record_access(self, variable: tf.Variable) -> None:
        if (site := self.site) is not None and site.accessed is not None:
            site.accessed[id(variable)] = variable
        is_outside = site is None and tf.executing_eagerly()
        if variable.total and is_outside and not variable_adapter.is_sync_on_read(variable):
            with self._active_controller.up_to_date():
                carried_variables.apply_total(variable)

    def _before_assignment(self, variable: tf.Variable) -> None:
        with tf.init_scope():
            if variable.total is not None:
                with self._active_controller.up_to_date():
                    variable.total = None
            elif not variable.is_carried:
                self.assignments.record(variable)

    def apply_deferred_update(self, variable: tf.Variable) -> None:
        """Applies any deferred optimizer update before `variable` is used outside of a step."""
        if self.site is not None or self.controller is None:
            return
        if self.context.is_probe and not tf.executing_eagerly():
            return
        if not tf.executing_eagerly():
            is_in_replica = (
                tf.distribute.has_strategy() and not tf.distribute.in_cross_replica_context()
            )
            # `keras_hooks/inference_functions.py` covers the functions that Keras traces for it.
            is_inference_step = is_in_replica and (self.stays_local() or self.context.is_inference)
            if not layer_adapter.in_symbolic_scope() and not is_inference_step:
                # Later calls of this function cannot be observed.
                self.forbid_deferral(variable, "a tf.function outside of strategy.run")
        elif self.controller.step.is_running:
            self.forbid_deferral(variable, "Python code that runs during a step")
        elif self.controller.step.defers(id(variable)):
            self.controller.deferred.settle()

    def forbid_deferral(self, variable: tf.Variable, user: str) -> None:
        """Keeps `variable` up to date at the end of every step, because `user` reads it."""
        why = f"{user} uses the variable {variable.name.split(':')[0]!r}"
        with tf.init_scope():
            self._active_controller.deferred.forbid(variable, why)

    def on_update(self, variable: tf.Variable, by: Any) -> None:
        """Hook that is called after `strategy.extended.update` of `variable`, with result `by`."""

    def on_older_optimizer(self, optimizer: object) -> None:
        if self.site is not None:
            self.site.older_optimizers.append(optimizer)

    def on_legacy_update(self) -> None:
        if self.site is None and self.strategy.is_open and not self.stays_local():
            raise number_variables.outside_of_run("an update by an optimizer of legacy Keras")

    # The values of an all-reduce.

    def _with_weight(self, site: TracedStep, values: list) -> list:
        """Passes an all-reduce's weight, if any, to the controller; returns the values to send."""
        if site.denominators is None:
            return values
        # A worker without examples replays the step, and contributes zeros.
        weight = tf.zeros(()) if site.replaying else site.denominators.of_worker()
        if weight is None:
            return values
        all_reduces = self._active_controller.all_reduces
        self.ops.emit(site, lambda arrays: all_reduces.set_weight(float(arrays[0])), [weight], ())
        if self.compression != tf.float16:
            return values
        # The product with the weight could overflow float16, so the aggregator multiplies instead.
        inverse = tf.math.reciprocal_no_nan(weight)
        return [v if v.dtype == tf.float64 else times(v, inverse) for v in values]

    def _as_sent(self, value: tf.Tensor) -> tf.Tensor:
        if value.dtype not in graph_effects.SUM_DTYPES:
            raise TypeError(
                "`all_reduce` supports only numbers. Received: a tensor of dtype "
                f"{value.dtype.name} ({value}). Cast the tensor first."
            )
        if isinstance(value, tf.IndexedSlices):
            return tf.IndexedSlices(self._as_sent(value.values), value.indices, value.dense_shape)
        dtype = graph_effects.SUM_DTYPES[value.dtype]
        is_compressed = dtype == tf.float32 and self.compression
        return tf.cast(value, self.compression if is_compressed else dtype)

    def _as_summed(self, result: tf.Tensor, value: tf.Tensor) -> tf.Tensor:
        return tf.cast(result, graph_effects.SUM_DTYPES[value.dtype])

    def _sum_over_workers(self, site: TracedStep, wire: Sequence[Any]) -> list[Any]:
        """Records and emits one all-reduce; in a replay, it reads the stored result."""
        recorded = site.replayed_exchanges if site.replaying else site.exchanges
        recorded.append(graph_effects.nesting(site.root))
        if site.replaying:
            return self._replay_exchange(site, len(recorded) - 1, wire)
        sums = self.ops.exchange(site, wire)
        site.all_reduce_ends.append(site.last_exchange)
        return sums

    def _replay_exchange(
        self, site: TracedStep, number: int, wire: Sequence[tf.Tensor]
    ) -> list[tf.Tensor]:
        return self.ops.replay(site, number, wire)
