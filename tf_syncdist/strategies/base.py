"""What all strategies have in common: their place in a job, their input and their reports."""

import sys
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.cluster.roles import ClusterRole, resolver_of
from tf_syncdist.observability.reports import LocalReport, Report
from tf_syncdist.propagation import Propagation
from tf_syncdist.training.data import sharding
from tf_syncdist.training.data.iterators import WorkerDataset
from tf_syncdist.training.data.lone_input import lone_input
from tf_syncdist.training.data.order.input_order import InputOrder, Inputs
from tf_syncdist.training.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.training.data.passes import Passes
from tf_syncdist.training.job.membership import Membership
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.job.worker import Worker
from tf_syncdist.training.keras_hooks import compiled_steps, keras_call, method_hooks, patches
from tf_syncdist.training.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.losses import loss_hooks
from tf_syncdist.training.metrics import combining
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.step.common_variables import CommonState, optimizer_variables
from tf_syncdist.training.step.step_tracing import StepTracer, TracerHost
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter, replicas, versions
from tf_syncdist.training.tf_internals.datasets.lifetime import LocalInput
from tf_syncdist.transport.session.session import SessionConfig

_LIBRARIES = ("keras", "tensorflow", "tf_keras", "tf_syncdist")


class KerasStrategy(tf.distribute.Strategy):
    """The base class of the public strategies.

    A subclass calls `_join`, creates its tracer and its hooks, and then calls this constructor.

    Args:
        tracer: Turns `run` into training steps.
        hooks: What happens around the methods of a model.
        devices: The devices on which this worker has replicas.
    """

    # Whether workers wait for each other, and so count the same steps.
    _is_synchronous = True
    # Whether workers take different rows of a batch, rather than whole batches.
    _slices_batches = True

    def __init__(self, tracer: StepTracer, hooks: FitHooks, devices: Sequence[str]) -> None:
        self._tracer, self._hooks = tracer, hooks
        # TensorFlow reads this attribute when it sets up reductions between devices.
        self._collective_key_base = replicas.unused_collective_key()
        super().__init__(replicas.WorkerExtended(self, devices, tracer, hooks))
        self._lifted = replicas.Lifted(self.run)
        patches.install()
        if self.num_workers > 1:
            method_hooks.multi_worker_strategies.add(self)

    def _join(
        self,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None,
        role: ClusterRole,
        connection: ConnectionOptions,
        config: Callable[[], SessionConfig],
        record_trace: str = "",
    ) -> None:
        """Connects to the other workers, if there are any; a `ps` task serves them here."""
        versions.check()
        self._cluster_resolver = cluster_resolver or resolver_of(role)
        self._role = role
        self._worker = Worker(role, self._is_synchronous, self._slices_batches)
        self._worker.join(connection, config, record_trace)

    def _tracer_host(self, workers_in_update: int) -> TracerHost:
        return TracerHost(
            strategy=self,
            registry=self._worker.registry,
            workers_in_update=workers_in_update,
            stays_local=keras_call.is_local,
            on_traced=self._on_traced,
            read_metric=self._read_metric,
            say=self._worker.say_once,
        )

    def _start_rounds(
        self, state: CommonState, propagation: Propagation, *args: Any, **options: Any
    ) -> None:
        """Starts synchronous training in a job of several workers; see `Worker.start_rounds`."""
        assert self._member is not None
        self._worker.start_rounds(state, propagation, *args, **options)
        self._tracer.controller = self._controller
        self._member.attach(self._controller, self.report)

    @property
    def _member(self) -> Membership | None:
        return self._worker.member

    @property
    def _controller(self) -> RunController:
        return self._worker.controller

    # Steps.

    def _on_traced(self, site: TracedStep) -> None:
        """Registers the variables of a training step for the exchange after an epoch."""
        worker, registry = self._worker, self._worker.registry
        for optimizer, _ in site.updates:
            for variable in optimizer.variables:
                registry.check(variable.value, variable.path)
        used = registry.containers(site.variables)
        written = used if site.written is None else registry.containers(site.written)
        if site.written is not None:
            combining.check_rows_stay(written, self._hooks.why_rows_move())
        site.used = {id(v) for v in used}
        averages = [v.value for o, _ in site.updates for v in adapter.averages_of(o)]
        worker.epochs.add(used, written, self._owned(site), site.rules, averages)
        worker.seeds.fold(site.variables or ())
        worker.controller.input.times.pause()

    def _owned(self, site: TracedStep) -> list[tf.Variable]:
        """Returns the variables that a step writes although they are not statistics of a worker."""
        return optimizer_variables(site)

    def _converted(self, fn: Callable, args: tuple) -> Callable:
        """Returns a replica function as it is to be traced, compiled by XLA where possible."""
        converted = loss_hooks.with_plan(self._tracer, adapter.convert(fn))
        call, hooks = keras_call.current(), self._hooks
        if call is None or not call.trains or fn != call.model.train_step:
            return self._divided(converted, compiled_model=None)
        # In `train_on_batch`, workers have not agreed on this, so each one finds out for itself.
        why_not = hooks.why_not_compiled(call.model, hooks.batch_like(args[0]))
        scale = self._tracer.loss_scale
        communicates = scale is not None and scale.planned.plan.exchanges_in_step
        if communicates and not hooks.is_elastic and compiled_steps.compiles(call.model):
            why_not = why_not or "the step needs values of all workers before its update"
        if why_not:
            compiled_steps.give_up(call.model, why_not if self.is_chief else "")
        return self._divided(converted, call.model if compiled_steps.compiles(call.model) else None)

    def _divided(self, step: Callable, compiled_model: Any) -> Callable:
        """Returns the function that computes this worker's part of a step.

        Args:
            step: The replica function.
            compiled_model: The model whose step it is, if XLA is to compile it.
        """
        if compiled_model is None:
            return step
        return compiled_steps.compiled(compiled_model, step, self._tracer.loss_scale)

    # Values.

    def _read_metric(self, variable: tf.Variable) -> tf.Tensor | None:
        return self._worker.read_metric(variable, may_exchange=not keras_call.is_local())

    @adapter.own_code
    def reduce(self, reduce_op: Any, value: Any, axis: int | None = None) -> Any:
        """Combines a value over this worker's replicas, or its learners; nothing is sent.

        A metric variable is combined over all workers, once per epoch (see docs/semantics.md).

        Args:
            reduce_op: "SUM" or "MEAN".
            value: A value or a nest of values.
            axis: Axis to reduce along, or `None` to reduce over replicas only.
        """
        if isinstance(value, dict | list | tuple):
            return tf.nest.map_structure(lambda v: self.reduce(reduce_op, v, axis), value)
        if axis is None:
            if not adapter.is_sync_on_read(value):
                self._explain_sum(reduce_op)
            elif tf.executing_eagerly():
                found = self._read_metric(value)
                if found is not None:
                    return found
        return super().reduce(reduce_op, value, axis)

    def _explain_sum(self, reduce_op: Any) -> None:
        """Called when the program reduces a value over this worker alone."""

    # Input.

    def experimental_distribute_dataset(
        self, dataset: tf.data.Dataset, options: tf.distribute.InputOptions | None = None
    ) -> Any:
        """Returns this worker's share of a dataset.

        Its batches are those of an update. Where models are averaged, they are those of a learner:
        with k learners in the job, an epoch of B batches has B / k steps, rounded up.

        Every worker must call this with the same pipeline; all then read it in the same order.
        Keras' `evaluate` and `predict` read the whole dataset. In a custom loop, do not distribute
        a dataset that only one worker evaluates.

        Args:
            dataset: The dataset.
            options: See `tf.distribute.InputOptions`.

        Raises:
            ValueError: If its batches cannot be divided.
        """
        call = keras_call.current()
        if call is not None:
            dataset = call.complete(dataset)
        is_shared = call is None or call.takes_training_input()
        if is_shared and call is not None:
            dataset = self._prepare_input(call, dataset)
        if is_shared and not self._is_alone:
            share = self._share_of(dataset, call)
            if self._worker.has_rounds:
                share.on_wait = self._controller.input.times.waited
            return share
        if is_shared and call is not None and call.order is not None:
            start = self._hooks.input_start(call)
            return lone_input(dataset, call.order, call.fit_input(), start, self._count_alone)
        if call is None or call.is_legacy:
            return super().experimental_distribute_dataset(dataset, options)
        if call.method == "fit" and not is_shared and self._hooks.validation is not None:
            self._hooks.validation.data = dataset
        return LocalInput(self.extended.read_alone(dataset, options))

    def distribute_datasets_from_function(
        self,
        dataset_fn: Callable[[tf.distribute.InputContext], tf.data.Dataset],
        options: tf.distribute.InputOptions | None = None,
    ) -> Any:
        """Returns the dataset that `dataset_fn` makes for this worker.

        Args:
            dataset_fn: Called with a `tf.distribute.InputContext` in which the number of input
                pipelines is that of all workers, backup workers included, and
                `get_per_replica_batch_size` divides by `num_replicas_in_sync`. Its dataset has
                batches of that size; a step takes one for each learner of this worker. The
                datasets may differ in length: a worker stops contributing at the end of its own,
                and if workers wait for each other, the input ends for all as soon as fewer than N
                have batches left. In an elastic job, the context has one pipeline and one replica,
                since every worker needs whole batches.
            options: See `tf.distribute.InputOptions`.
        """
        if self._is_alone:
            return super().distribute_datasets_from_function(dataset_fn, options)
        place = (self.num_workers, self.worker_index, self.num_replicas_in_sync)
        dataset = dataset_fn(tf.distribute.InputContext(*() if self._hooks.is_elastic else place))
        ends = int(dataset.cardinality()) != tf.data.INFINITE_CARDINALITY
        passes = None
        if self._member is not None:
            self._worker.recover()
            dataset = sharding.in_order(dataset) if self._hooks.is_elastic else dataset
            inputs = Inputs([dataset], is_per_worker=not self._hooks.is_elastic)
            order = self._worker.orders.for_loop(inputs, exchanges=bool(self._hooks.is_elastic))
            can_checkpoint = not (ends and self._is_synchronous)
            pipeline, count_steps = OrderedPipeline(order, dataset), self._worker.inputs.count_steps
            passes = Passes(pipeline, count_steps, can_checkpoint=can_checkpoint)
        dataset, parts = self._grouped(dataset, ends)
        return WorkerDataset(dataset, None, self._begin_input, parts=parts, passes=passes)

    def _count_alone(self) -> int:
        return self._tracer.counted_alone()[0]

    def _order_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> InputOrder:
        """Returns the common order of a training input of `fit` or of a custom loop."""
        if call is not None and call.order is not None:
            return call.order
        self._worker.recover()
        return self._worker.orders.for_loop(
            Inputs([dataset], is_per_worker=sharding.is_per_worker(dataset))
        )

    @property
    def _is_alone(self) -> bool:
        """Whether one model is trained, by this worker."""
        return self._member is None

    def _prepare_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Called with the training input of a `fit` before it is divided; returns the input."""
        return dataset

    def _share_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> WorkerDataset:
        """Returns what this worker reads of a dataset that workers or learners share."""
        raise NotImplementedError

    def _grouped(self, dataset: tf.data.Dataset, ends: bool) -> tuple[tf.data.Dataset, int]:
        """Groups the batches of this worker's own dataset into steps.

        Returns:
            The input, and how many of its elements a step takes.
        """
        grouped = sharding.group(dataset, len(self.extended.worker_devices))
        return self._worker.inputs.watch(grouped, ends), 1

    def _begin_input(self) -> None:
        if self._worker.has_rounds:
            self._controller.input.begin_input(self._controller.run)

    # The job.

    @property
    def num_replicas_in_sync(self) -> int:
        """N x devices: over how many replicas the loss of an update is averaged."""
        scale = self._tracer.loss_scale
        if scale is not None:
            return scale.replicas
        reader = sys._getframe(1).f_globals.get("__name__", "").split(".")[0]
        self._tracer.program_counts_replicas |= reader not in _LIBRARIES
        return self._tracer.replicas_in_update

    @property
    def num_replicas_in_job(self) -> int:
        """How many replicas the job has, those of backup workers included."""
        return self.num_workers * len(self.extended.worker_devices)

    @property
    def is_open(self) -> bool:
        """Whether this worker takes part in a job of several workers."""
        return self._worker.is_open

    @property
    def has_trained(self) -> bool:
        """Whether this worker has begun a step of its job."""
        return self._member is not None and self._controller.run > 0

    @property
    def num_workers(self) -> int:
        """N + b: how many workers the job has."""
        return self._role.num_workers

    @property
    def worker_index(self) -> int:
        """Index of this worker."""
        return self._role.task_index

    @property
    def is_chief(self) -> bool:
        """Whether this is worker 0, the one that should write files."""
        return self._worker.is_chief

    @property
    def cluster_resolver(self) -> tf.distribute.cluster_resolver.ClusterResolver:
        """The cluster resolver that was given, or one that tells what TF_CONFIG said.

        Without a cluster this is worker 0 of an empty one.
        """
        return self._cluster_resolver

    @property
    def resume_run(self) -> int:
        """The step at which this worker starts; not 0 if it rejoins a job.

        A custom loop counts its steps from here. Read it before the first step; it waits until all
        workers have joined. If workers do not wait for each other, each one starts at 0.
        """
        if not self._worker.has_rounds:
            return 0
        # Only a step copies the others' weights, so at least one has to be left.
        run = max(0, self._worker.session.wait_started().run - 1)
        self._controller.start_at(run)
        return run

    def synchronize(self) -> None:
        """Combines over all workers, now, what Keras' `fit` combines after every epoch.

        Metrics have the results of all workers until the next training step, the statistics of
        batch normalization are averaged, and a worker whose weights have diverged is repaired.
        Every worker must call it at the same place. For custom loops.
        """
        if self._member is not None:
            self._worker.epochs.synchronize()

    def report(self) -> Report:
        """Returns the counts of the job so far; printed, it is a few plain lines.

        Returns:
            A `tf_syncdist.observability.reports.Report`.
        """
        if self._member is None:
            return Report(self._tracer.counted_alone()[0], ())
        self._controller.settle()
        return self._member.report()

    def local_report(self) -> LocalReport:
        """Returns this worker's own counts, without asking the service."""
        if not self._worker.has_rounds:
            rounds, seconds = self._tracer.counted_alone()
            place = self.worker_index, self.num_workers
            return LocalReport(*place, rounds, rounds, 0, 0, 0, seconds)
        self._controller.settle()
        return self._controller.report()

    def close(self) -> None:
        """Leaves the job; happens automatically when the program ends. May be called twice."""
        if self._member is not None:
            self._member.close()

    @property
    def limit_gbps(self) -> float:
        """How many gigabits per second may pass in each direction; 0 for no limit."""
        return 0.0 if self._member is None else self._worker.session.limiters[0].gbps

    @limit_gbps.setter
    def limit_gbps(self, gbps: float) -> None:
        for limiter in () if self._member is None else self._worker.session.limiters:
            limiter.gbps = gbps
