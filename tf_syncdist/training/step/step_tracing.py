"""What happens in a training run: its exchanges and updates are found while it is traced.

`step_graph.run_in_graph` builds the graph of a run from what is found here; runs without a graph
are executed by `eager_runs.py`.
"""

import contextlib
import functools
import hashlib
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.propagation.slices import ExchangePlan
from tf_syncdist.training.losses.loss_scale import LossScale
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.step import clipping
from tf_syncdist.training.step.deferred_update_graph import parts, specs_of
from tf_syncdist.training.step.traced_step import TracedStep, TrainingFound, apply_updates
from tf_syncdist.training.tf_internals import (
    adapter,
    graph_effects,
    number_variables,
    table_rows,
)
from tf_syncdist.training.tf_internals.replicas import WorkerReplicaContext
from tf_syncdist.training.tf_internals.variables import VariableRegistry


class _Current(threading.local):
    """What is traced or executed on a thread, and how losses add up that are computed there."""

    site: TracedStep | None = None
    loss_scale: LossScale | None = None
    # Whether an optimizer is about to exchange its gradients,
    applies = False
    # which count by their examples already,
    is_weighed = False
    # of which these are rows of tables,
    were_rows: Sequence[bool] = ()
    # or has those of all workers already.
    has_total = False
    # The number of the piece of a batch that stands for a replica, where workers share them out.
    piece: tf.Tensor | None = None


class Runs:
    """Turns `strategy.run(fn)` into runs.

    Attributes:
        needs_all: Whether rounds wait for all workers.
        may_exchange: Whether a loss may have exchanges that the program has not asked for.
        was_outside: Whether an exchange was executed outside of any run.
        stays_local: Tells whether exchanges stay within this worker now (evaluate and predict).
    """

    has_learners = False

    def __init__(
        self,
        strategy: Any,
        needs_all: bool,
        compression: tf.DType | None = None,
        defers: bool = False,
    ) -> None:
        self.watches_variables = defers
        self.controller: RunController | None = None
        self.strategy = strategy
        self.stays_local: Callable[[], bool] = strategy._is_local
        self.needs_all = self.may_exchange = needs_all
        self._compression = compression
        self.registry: VariableRegistry = strategy._registry
        self._current = _Current()
        self.was_outside = False
        with tf.init_scope():
            # Orders the runs of a graph: every run reads it first and writes it last.
            self.token = tf.Variable(0, dtype=tf.int64, trainable=False, name="tf_syncdist_run")
            # When the first and the last run ended, for a single worker without service.
            self._ends = tf.Variable([0.0, 0.0], dtype=tf.float64, trainable=False)

    def count_alone(self) -> None:
        """Counts a run of a worker without service."""
        self.token.assign_add(1, read_value=False)
        if adapter.is_compiled():
            return
        now = tf.timestamp()
        self._ends.assign([tf.where(self._ends[0] > 0, self._ends[0], now), now])

    def forget_count(self) -> None:
        self.token.assign(0)
        self._ends.assign([0.0, 0.0])

    @property
    def exchanges_gradients(self) -> bool:
        """Whether an update is made of the gradients of several workers."""
        return isinstance(self.controller, RunController) and not self.has_learners

    def counted_alone(self) -> tuple[int, float]:
        first, last = self._ends.numpy()
        return int(self.token.numpy()), float(last - first)

    @property
    def site(self) -> TracedStep | None:
        return self._current.site

    @property
    def loss_scale(self) -> LossScale | None:
        return self._current.loss_scale

    @property
    def piece(self) -> tf.Tensor | None:
        return self._current.piece

    @property
    def shares(self) -> Sequence[tf.Tensor]:
        """How much of the batch each device has, if not all replicas may have as many examples."""
        return () if self.loss_scale is None else self.loss_scale.shares

    @contextlib.contextmanager
    def _on_thread(self, **current: Any) -> Iterator[None]:
        before = {name: getattr(self._current, name) for name in current}
        vars(self._current).update(current)
        try:
            yield
        finally:
            vars(self._current).update(before)

    def weigh(self, optimizer: object, gradients: Any) -> Any:
        """Lets gradients that are accumulated before an exchange count by their examples."""
        scale = self.loss_scale
        steps = getattr(optimizer, "gradient_accumulation_steps", None)
        # All that is exchanged together is then divided alike.
        self._current.is_weighed = bool(steps and scale is not None and scale.shares)
        if not self._current.is_weighed:
            return gradients
        factor = scale.share * scale.replicas
        return [None if g is None else scale.parts(g, factor) for g in gradients]

    def at(self, site: TracedStep | None) -> contextlib.AbstractContextManager:
        return self._on_thread(site=site)

    def scaling(self, loss_scale: LossScale | None) -> contextlib.AbstractContextManager:
        return self._on_thread(loss_scale=loss_scale)

    @contextlib.contextmanager
    def trying(self, trial: Any) -> Iterator[None]:
        """Lets a function see that it is a replica's, although nobody is to execute it."""
        # It reads the variables of this worker's first replica, and is told the same id everywhere.
        first = self.strategy.worker_index * len(self.strategy.extended.worker_devices)
        with self._on_thread(site=None, loss_scale=trial, applies=False, piece=tf.constant(0)):
            with WorkerReplicaContext(self.strategy, first, self):
                yield

    def fold_seed(self) -> None:
        """Gives the graph that is being built a seed of this worker's own, if it has one at all.

        A program that sets a global seed sets the same one on all workers.
        """
        seed = tf.compat.v1.get_default_graph().seed
        worker = self.strategy.worker_index
        if seed is not None and worker:
            digest = hashlib.blake2b(f"{seed} {worker}".encode(), digest_size=4).digest()
            tf.random.set_seed(int.from_bytes(digest, "little") >> 1)

    def replay(self, site: TracedStep) -> None:
        """Applies stored results as the function applies its own, or emits that."""
        site.begin_replay()
        try:
            with self.at(site):
                if site.replay is None:
                    apply_updates(self.strategy, site.updates)
                else:
                    site.replay()
        finally:
            site.replaying = False

    # What `replicas.py` asks and tells while TensorFlow and Keras trace a function.

    def carried(self) -> Callable[[], contextlib.AbstractContextManager]:
        """Returns what a replica's thread enters to be seen as part of this one."""
        return functools.partial(self._on_thread, site=self.site, loss_scale=self.loss_scale)

    def on_apply(self, optimizer: object) -> None:
        self._current.applies = True

    def on_gradients(self, gradients: Sequence[Any]) -> None:
        """Is told what an optimizer is given, which may change that before it exchanges it."""
        self._current.were_rows = table_rows.which_are_rows(gradients)

    def reduce_in_step(self, reduce_op: Any, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Reduces a replica's values, which may be an optimizer's gradients."""
        applies, self._current.applies = self._current.applies, False
        scale = self.loss_scale
        if scale is None:
            return reduce(values)
        if not applies:
            return scale.exchanged(reduce_op, values, reduce)
        return reduce(scale.parts(values, 1 / scale.replicas if self._current.is_weighed else None))

    def clip_of(self, optimizer: Any) -> Callable[[Sequence], list] | None:
        """Returns what clips an optimizer's gradients once they are added up, unless it does."""
        scale = self.loss_scale
        if scale is None or scale.replicas < 2 or self.has_learners or self._current.has_total:
            return None
        # P3 updates some variables before the gradients of others have come.
        if not clipping.clips(optimizer) or (optimizer.global_clipnorm and self.watches_variables):
            return None
        return functools.partial(clipping.clipped, optimizer)

    def leaves_worker(self) -> bool:
        """Returns whether reductions are over all workers now, and not over one's devices."""
        is_run = self.controller is not None and self.site is not None
        return is_run and not self._current.has_total and not self.stays_local()

    def is_replaying(self) -> bool:
        return self.site is not None and self.site.replaying

    def all_reduce(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list:
        """Reduces over all workers what is summed over this one's devices already."""
        site = self.site
        if site.is_probe:
            raise TrainingFound
        were_rows, self._current.were_rows = self._current.were_rows, ()
        wire = [self._as_sent(v) for v in table_rows.in_rows(values, were_rows)]
        if not all(v.shape.is_fully_defined() for v in wire):
            wire = [tf.convert_to_tensor(v) for v in wire]
        found = site.replayed_exchanges if site.replaying else site.exchanges
        number = len(found)
        found.append(graph_effects.nesting(site.root))
        if site.replaying:
            results = self._replay_exchange(site, number, wire)
        else:
            if site.deferral is not None:
                held = site.deferral.hold(reduce_op, values, wire, bool(found[-1]))
                if held is not None:
                    return held
            results = self._exchange(site, wire)
        # Narrow values are widened before anything is computed with them.
        results = [self._as_summed(r, v) for r, v in zip(results, values, strict=True)]
        if reduce_op == tf.distribute.ReduceOp.MEAN:
            count = self.strategy._aggregate * len(self.strategy.extended.worker_devices)
            results = [r / tf.cast(count, r.dtype) for r in results]
        return [tf.cast(r, v.dtype) for r, v in zip(results, values, strict=True)]

    def average(self, variables: Sequence[tf.Variable]) -> None:
        """Gives all workers the mean of variables that a step has changed on each device."""
        if not variables:
            return
        scale, parts = self.loss_scale, []
        for variable in variables:
            copies = itertools.zip_longest(adapter.components(variable), scale.shares)
            parts.append(tf.add_n([scale.parts(copy.read_value(), s) for copy, s in copies]))
        means = self.all_reduce(tf.distribute.ReduceOp.SUM, parts)
        for variable, mean in zip(variables, means, strict=True):
            for component in adapter.components(variable):
                component.assign(mean)

    def all_finite(self, optimizer: object, finite: tf.Tensor) -> tf.Tensor:
        if not self.leaves_worker():
            return finite
        not_finite = tf.cast([tf.logical_not(finite)], tf.int32)
        (total,) = self.all_reduce(tf.distribute.ReduceOp.SUM, [not_finite])
        if not self.site.replaying:
            given = [not_finite, total]
            (total,) = self._emit(self.site, self.controller.keep_unless_known, given, [total])
        # A replay has to go through the outer optimizer.
        self.site.scalers[id(optimizer.inner_optimizer)] = optimizer
        return tf.equal(total[0], 0)

    def on_gradient_of_exchange(self) -> None:
        if not self.needs_all:
            raise ValueError(
                "Expected no exchange between workers inside of what is differentiated, because "
                "with backup workers, or another cutoff than FullSync(), a round goes on without "
                "some of the workers. Received: for "
                "instance BatchNormalization(synchronized=True). Leave `synchronized` out, or use "
                "backup_workers=0, and no `cutoff`."
            )

    def update(
        self,
        optimizer: object,
        variables: list,
        gradients: list,
        learning_rate: Any,
        apply: Callable[..., Any],
    ) -> Any:
        """Lets an optimizer update variables: `apply` does, all or those with given numbers."""
        site = self.site
        if self.controller is None:
            self.count_alone()
        if site is None:
            return apply(gradients, learning_rate)
        if not site.replaying:
            site.updates.append((site.scalers.get(id(optimizer), optimizer), variables))
        if tf.executing_eagerly() or self._current.has_total:
            return apply(gradients, learning_rate)
        rate = tf.convert_to_tensor(learning_rate)
        if site.deferral is not None and site.replaying:
            step = tf.convert_to_tensor(optimizer.iterations.value)
            return site.deferral.update_all(gradients, rate, step)
        if site.deferral is not None and site.deferral.takes(gradients):
            emit = functools.partial(self._emit_buckets, site)
            return site.deferral.push(emit, optimizer, variables, rate, apply)
        # A replay's nth update calls the function that was traced for the nth of the computed run.
        key = (site.num_updates, id(optimizer), *map(id, variables))
        site.num_updates += 1
        if key not in site.shared_updates:
            site.shared_updates[key] = tf.function(apply, autograph=False)
        return site.shared_updates[key](gradients, rate)

    def on_variable(self, variable: tf.Variable) -> None:
        if self.watches_variables:
            variable.on_use = self._on_use
        self.registry.add(variable)

    def _on_use(self, variable: tf.Variable) -> None:
        if self.site is not None or self.controller is None:
            return
        if tf.executing_eagerly():
            if self.controller.is_pending(id(variable)):
                self.controller.settle()
        elif variable.trainable and not adapter.in_symbolic_scope() and not self.stays_local():
            # When such a function is called nobody is told. And what is made now is not to become
            # a part of it.
            with tf.init_scope():
                self.controller.update_at_once(
                    f"a tf.function uses the variable {variable.name.split(':')[0]!r} outside of "
                    "strategy.run"
                )

    def on_update(self, variable: tf.Variable, by: Any) -> None:
        """Is told what `strategy.extended.update` has returned for a variable."""

    def on_older_optimizer(self, optimizer: object) -> None:
        if self.site is not None:
            self.site.older_optimizers.append(optimizer)

    def on_legacy_update(self) -> None:
        if self.site is None and self.strategy.is_open and not self.stays_local():
            raise number_variables.outside_of_run("an update by an optimizer of legacy Keras")

    # How.

    def _as_sent(self, value: tf.Tensor) -> tf.Tensor:
        if value.dtype not in graph_effects.SUM_DTYPES:
            raise TypeError(
                f"Expected all_reduce of floats or integers. Received: a tensor of dtype "
                f"{value.dtype.name} ({value}). Cast it before the exchange."
            )
        if isinstance(value, tf.IndexedSlices):
            return tf.IndexedSlices(self._as_sent(value.values), value.indices, value.dense_shape)
        dtype = graph_effects.SUM_DTYPES[value.dtype]
        return tf.cast(
            value, self._compression if dtype == tf.float32 and self._compression else dtype
        )

    def _replay_exchange(
        self, site: TracedStep, number: int, wire: Sequence[tf.Tensor]
    ) -> list[tf.Tensor]:
        # What is sent as some rows of a table is applied as a whole one.
        plan = site.plans.get(number) or self.controller.plan(specs_of(wire))
        return self._emit(site, lambda _: self.controller.stored(plan), [], wire)

    def _as_summed(self, result: tf.Tensor, value: tf.Tensor) -> tf.Tensor:
        return tf.cast(result, graph_effects.SUM_DTYPES[value.dtype])

    def _exchange(self, site: TracedStep, wire: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        if tf.executing_eagerly() or not all(v.shape.is_fully_defined() for v in wire):
            return self._emit(site, self.controller.exchange, wire, wire)
        plan = self.controller.plan(specs_of(wire))
        return self._emit_buckets(site, plan, wire, self.controller.exchange_last, likes=wire)

    def _emit_buckets(
        self,
        site: TracedStep,
        plan: ExchangePlan,
        wire: Sequence[tf.Tensor],
        give_rest: Callable[[ExchangePlan, int, Sequence[np.ndarray]], Any],
        settings: Sequence[tf.Tensor] = (),
        after: Sequence[tf.Tensor] = (),
        likes: Sequence[tf.Tensor] = (),
    ) -> list[tf.Tensor]:
        """Emits an exchange; what backpropagation yields first is sent first.

        Args:
            give_rest: Is given the number of a bucket, and the values from there on.
            settings: They come before these values.
            after: What has to be there before anything is sent.
        """
        site.plans[len(site.exchanges) - 1] = plan
        last = max(len(plan.buckets) - 1, 0) if self.controller.offers_early else 0
        for number, bucket in enumerate(plan.buckets[:last]):
            offer = functools.partial(self.controller.offer, plan, number)
            # The controller takes as many arrays as the bucket has, and leaves the others.
            self._emit(site, offer, [*parts(wire[t] for t in bucket.tensors), *after], ())
            after = ()
        rest = parts(wire[t] for bucket in plan.buckets[last:] for t in bucket.tensors)
        give = functools.partial(give_rest, plan, last)
        return self._emit(site, give, [*settings, *rest, *after], likes)

    def _emit(
        self,
        site: TracedStep,
        give: Callable[[Sequence[np.ndarray]], Any],
        inputs: Sequence[tf.Tensor],
        likes: Sequence[tf.Tensor],
    ) -> list[tf.Tensor]:
        fn = self._in_run(give)
        if tf.executing_eagerly():
            return adapter.call_python(fn, inputs, likes)
        # Exchanges of a run are numbered as they are executed, so workers must execute them alike.
        before = site.last_exchange
        with tf.control_dependencies([] if before is None else before.awaited()):
            results = adapter.call_python(fn, inputs, likes, graph_effects.EXCHANGE_NAME)
        site.last_exchange = graph_effects.Emitted(results[0].op if likes else results, site.root)
        return results if likes else []

    def _in_run(self, give: Callable[[Sequence[np.ndarray]], Any]) -> Callable:
        def exchange(*arrays: Any) -> Any:
            if not self.controller.is_running:
                self.was_outside = True
                raise RuntimeError(
                    "Expected exchanges within `strategy.run` only. Received: an exchange outside "
                    "of it, in a tf.function that was traced within. Call that function in the "
                    "one that is given to strategy.run."
                )
            return give([np.asarray(a) for a in arrays]) or []

        return exchange
