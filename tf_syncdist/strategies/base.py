"""The base class of all strategies: job membership, input distribution and reports."""

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.fit_results import private_copies
from tf_syncdist.checkpoints.model_saving.writers import writers
from tf_syncdist.cluster.roles import ClusterRole, resolver_of
from tf_syncdist.data import sharding
from tf_syncdist.data.call_input import loop_inputs
from tf_syncdist.data.input_plan import Reading
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.lone_input import lone_input
from tf_syncdist.data.order.input_order import InputOrder, Inputs, key_of_fit
from tf_syncdist.keras_hooks import keras_call, method_hooks, patches
from tf_syncdist.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.script_checks import task_type
from tf_syncdist.observability.reports import LocalReport, Report
from tf_syncdist.propagation.policies import Propagation
from tf_syncdist.step.common_variables import CommonState, optimizer_variables
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.step_tracing import StepTracer, TracerHost
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.strategies.collective_methods import CollectiveMethods
from tf_syncdist.strategies.inference.calls import Inference
from tf_syncdist.strategies.runners.step_compiler import StepCompiler
from tf_syncdist.tf_internals import (
    graph_adapter,
    optimizer_adapter,
    replicas,
    variable_adapter,
    versions,
)
from tf_syncdist.tf_internals.datasets.lifetime import LocalInput
from tf_syncdist.tf_internals.lifted_functions import Lifted
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.worker.membership import Membership, say
from tf_syncdist.worker.metrics import combining
from tf_syncdist.worker.options import ConnectionOptions
from tf_syncdist.worker.worker import Worker

_LIBRARIES = ("keras", "tensorflow", "tf_keras", "tf_syncdist")


class KerasStrategy(CollectiveMethods, tf.distribute.Strategy):
    """Base class of all strategies. Its members extend those of `tf.distribute.Strategy`.

    Args:
        tracer: Turns `run` into training steps.
        hooks: Hooks that run around `fit` and the other Keras model methods.
        devices: The devices on which this worker has replicas.
    """

    # Whether workers wait for each other, and so count the same steps.
    _is_synchronous = True
    # Whether workers take different examples of each batch, rather than whole batches.
    _slices_batches = True

    def __init__(self, tracer: StepTracer, hooks: FitHooks, devices: Sequence[str]) -> None:
        # A subclass calls `_join` and creates its tracer and hooks before it calls this.
        self._tracer, self._hooks = tracer, hooks
        # TensorFlow reads this attribute when it sets up reductions between devices.
        self._collective_key_base = replicas.unused_collective_key()
        super().__init__(replicas.WorkerExtended(self, devices, tracer, hooks))
        self._lifted = Lifted(self.run)
        overlaps = tracer.capabilities.overlaps
        self._compiler = StepCompiler(self._worker, hooks.why_not_compiled, overlaps)
        self._inference = Inference(hooks)
        patches.install()
        if self.num_workers > 1:
            method_hooks.multi_worker_strategies.add(self)
            writers.protect(self._worker)

    def _join(
        self,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None,
        role: ClusterRole,
        connection: ConnectionOptions,
        config: Callable[[], SessionConfig],
        record_trace: str = "",
    ) -> None:
        """Joins the job. In a `ps` task, runs the aggregator and does not return."""
        versions.check()
        self._cluster_resolver = cluster_resolver or resolver_of(role)
        self._role = role
        self._worker = Worker(role, self._is_synchronous, self._slices_batches)
        self._worker.join(connection, config, record_trace)
        if cluster_resolver is None and role.num_workers > 1 and role.task_index == 0:
            task_type.watch(self._cluster_resolver, functools.cache(say))

    def _tracer_host(self, workers_in_update: int) -> TracerHost:
        return TracerHost(
            strategy=self,
            registry=self._worker.registry,
            workers_in_update=workers_in_update,
            stays_local=keras_call.is_local,
            on_traced=self._on_traced,
            read_metric=self._read_metric,
            column_of=lambda variable: self._worker.epochs.column_of(variable),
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

    def _on_traced(self, traced_step: TracedStep) -> None:
        """Registers a traced step's variables, to combine them across workers after an epoch."""
        worker, registry = self._worker, self._worker.registry
        for optimizer, _ in traced_step.updates:
            for variable in optimizer.variables:
                registry.check(variable.value, variable.path)
        used = registry.containers(traced_step.variables)
        written = used if traced_step.written is None else registry.containers(traced_step.written)
        if traced_step.written is not None:
            combining.check_rows_stay(written, self._hooks.why_rows_move())
        traced_step.used = {id(v) for v in used}
        if traced_step.written is None:
            # An eager step has run already, and may have created variables.
            worker.common_state.record_step(traced_step)
        averages = [
            v.value for o, _ in traced_step.updates for v in optimizer_adapter.averages_of(o)
        ]
        worker.epochs.add(used, written, self._owned(traced_step), traced_step.rules, averages)
        worker.seeds.fold(traced_step.variables)
        worker.controller.input.times.pause()

    def _owned(self, traced_step: TracedStep) -> list[tf.Variable]:
        """Returns the variables that a step writes but that epoch-end averaging must skip."""
        return optimizer_variables(traced_step)

    # Values.

    def _read_metric(self, variable: tf.Variable) -> tf.Tensor | None:
        return self._worker.read_metric(variable, may_all_reduce=not keras_call.is_local())

    @graph_adapter.own_code
    def reduce(self, reduce_op: Any, value: Any, axis: int | None = None) -> Any:
        """Reduces a value across this worker's replicas or learners, without communication.

        Metric variables are the exception: they are reduced across all workers, once per epoch (see
        docs/semantics.md).

        Args:
            reduce_op: "SUM" or "MEAN".
            value: A value or a nest of values.
            axis: Axis to reduce along, or `None` to reduce over replicas only.
        """
        if isinstance(value, dict | list | tuple):
            return tf.nest.map_structure(lambda v: self.reduce(reduce_op, v, axis), value)
        if axis is None:
            if not variable_adapter.is_sync_on_read(value):
                self._explain_sum(reduce_op)
            elif tf.executing_eagerly():
                found = self._read_metric(value)
                if found is not None:
                    return found
        return super().reduce(reduce_op, value, axis)

    def _explain_sum(self, reduce_op: Any) -> None:
        """Hook for warning the user that `reduce` covers only this worker's replicas."""

    # Evaluation and prediction.

    def evaluate(
        self,
        model: keras.Model,
        x: Any = None,
        y: Any = None,
        batch_size: int | None = None,
        verbose: int | str = "auto",
        sample_weight: Any = None,
        steps: int | None = None,
        callbacks: Any = None,
        return_dict: bool = False,
    ) -> Any:
        """Like `model.evaluate`, but divides the batches among the workers.

        Every worker must call it at the same point in the script, with the same data. If dividing
        could change the result, each worker logs why and computes all batches; see
        docs/evaluation.md.

        Args:
            model: A model that was built or loaded, and compiled, in this strategy's scope.
            x: All of the input: arrays, a `tf.data.Dataset`, a `PyDataset` or a generator.
            y: The targets, if `x` is arrays.
            batch_size: Examples per batch, if `x` is arrays. One worker computes a whole batch.
            verbose: As in Keras. With `"auto"`, only the chief shows a progress bar.
            sample_weight: The weights of the examples, if `x` is arrays.
            steps: Number of batches for all workers together. Defaults to the whole input.
            callbacks: A list of Keras callbacks.
            return_dict: Whether to return the results by name.

        Returns:
            On every worker, the loss and metrics over all data, in the form of `model.evaluate`.

        Raises:
            ValueError: If `model` does not belong to this strategy.
        """
        return self._inference.call(
            "evaluate",
            model,
            x=x,
            y=y,
            batch_size=batch_size,
            verbose=verbose,
            sample_weight=sample_weight,
            steps=steps,
            callbacks=callbacks,
            return_dict=return_dict,
        )

    def predict(
        self,
        model: keras.Model,
        x: Any,
        batch_size: int | None = None,
        verbose: int | str = "auto",
        steps: int | None = None,
        callbacks: Any = None,
    ) -> Any:
        """Like `model.predict`, but divides the batches among the workers, as `evaluate` does.

        Args:
            model: A model that was built or loaded in this strategy's scope.
            x: All of the input: arrays, a `tf.data.Dataset`, a `PyDataset` or a generator.
            batch_size: Examples per batch, if `x` is arrays. One worker computes a whole batch.
            verbose: As in Keras. With `"auto"`, only the chief shows a progress bar.
            steps: Number of batches for all workers together. Defaults to the whole input.
            callbacks: A list of Keras callbacks.

        Returns:
            On every worker, all predictions in the order of the input.

        Raises:
            ValueError: If `model` does not belong to this strategy.
            MemoryError: If the predictions of a divided call do not fit into this worker's memory.
        """
        return self._inference.call(
            "predict",
            model,
            x=x,
            batch_size=batch_size,
            verbose=verbose,
            steps=steps,
            callbacks=callbacks,
        )

    # Input.

    def experimental_distribute_dataset(
        self, dataset: tf.data.Dataset, options: tf.distribute.InputOptions | None = None
    ) -> Any:
        """Returns this worker's shard of a dataset.

        With `SyncReplicasStrategy`, batch the dataset by the global batch size. With the other
        strategies, each batch goes to one learner (local model replica): with k learners in the
        job, an epoch of B batches has B / k steps, rounded up.

        Every worker must call this method with the same input pipeline; all workers then read it in
        the same order. Keras' `evaluate` and `predict` read the whole dataset. In a custom loop, do
        not distribute a dataset that only one worker evaluates.

        Args:
            dataset: A batched `tf.data.Dataset`.
            options: See `tf.distribute.InputOptions`.

        Raises:
            ValueError: If the dataset's batches cannot be split across the workers.
        """
        call = keras_call.current()
        if call is not None:
            dataset = self._complete_input(call, dataset)
        is_shared = call is None or call.takes_training_input()
        if is_shared and call is not None:
            dataset = self._prepare_input(call, dataset)
        if is_shared and not self._is_alone:
            share = self._share_of(dataset, call)
            if self._worker.has_rounds:
                share.on_wait = self._controller.input.times.waited
            return share
        if is_shared and call is not None and call.order is not None:
            start = call.seekable_start()
            devices = self.extended.worker_devices[: 1 if call.is_undivided else None]
            return lone_input(
                dataset, call.order, call.fit_input(), start, self._tracer.lone_steps.count, devices
            )
        if call is None or call.is_legacy:
            return super().experimental_distribute_dataset(dataset, options)
        if call.method == "fit" and not is_shared and self._hooks.validation is not None:
            self._hooks.validation.data = dataset
        if is_shared and call.is_undivided:
            return LocalInput(dataset)
        return LocalInput(self.extended.read_alone(dataset, options))

    def distribute_datasets_from_function(
        self,
        dataset_fn: Callable[[tf.distribute.InputContext], tf.data.Dataset],
        options: tf.distribute.InputOptions | None = None,
    ) -> Any:
        """Distributes the dataset that `dataset_fn` creates for this worker.

        The workers' datasets must have different examples, and may differ in length. In synchronous
        training, a pass lasts until the longest one ends, and a worker that has finished
        contributes nothing. A custom loop then gets empty batches, so the batch size of a finite
        dataset is not static.

        Args:
            dataset_fn: Takes a `tf.distribute.InputContext` and returns a dataset that is batched
                by the per-replica batch size. Each step takes one batch for each local replica or
                learner. `num_input_pipelines` counts all workers, including backup workers, and
                `get_per_replica_batch_size` divides by `num_replicas_in_sync`. In an elastic job,
                the context has one pipeline and one replica, because every worker needs the whole
                global batch.
            options: See `tf.distribute.InputOptions`.
        """
        if self._is_alone:
            return super().distribute_datasets_from_function(dataset_fn, options)
        place = (self.num_workers, self.worker_index, self.num_replicas_in_sync)
        dataset = dataset_fn(tf.distribute.InputContext(*() if self._hooks.is_elastic else place))
        ends = int(dataset.cardinality()) != tf.data.INFINITE_CARDINALITY
        passes, is_own = None, not self._hooks.is_elastic
        if self._member is not None:
            self._worker.recover()
            dataset = dataset if is_own else sharding.in_order(dataset)
            inputs = Inputs([dataset], is_per_worker=is_own)
            order = self._worker.orders.for_loop(inputs, exchanges=not is_own)
            can_checkpoint = not (ends and self._is_synchronous)
            passes = self._worker.inputs.passes_over(dataset, order, can_checkpoint)
            self._on_loop_input(order)

        def distributed(batches: tf.data.Dataset, is_loop: bool) -> WorkerDataset:
            batches, parts = self._grouped(batches, ends, is_loop)
            return WorkerDataset(batches, Reading(parts=parts), self._begin_input, passes)

        def for_fit(call: KerasCall) -> Any:
            if self._slices_batches and not call.is_legacy:
                return sharding.as_per_worker(dataset)
            checked = self._worker.inputs.checked(dataset, key_of_fit(self._worker.fit))
            return distributed(checked, is_loop=False)

        share = distributed(dataset, is_loop=True)
        share.for_fit = for_fit if is_own and self._member is not None else None
        return share

    def _on_loop_input(self, order: InputOrder) -> None:
        """Hook that is called with the order of each input that the script distributes."""

    def _order_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> InputOrder:
        """Returns the order in which all workers read a training dataset."""
        if call is not None and call.order is not None:
            return call.order
        self._worker.recover()
        order = self._worker.orders.for_loop(loop_inputs(dataset))
        self._on_loop_input(order)
        return order

    @property
    def _is_alone(self) -> bool:
        """Whether the job consists of a single worker that trains a single model."""
        return self._member is None

    def _complete_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Hook that may read the first batch of an input; see `CallInput.complete`."""
        return call.complete(dataset)

    def _prepare_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Hook that may inspect or replace the training dataset of `fit` before it is sharded."""
        return dataset

    def _share_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> WorkerDataset:
        """Returns this worker's shard of a dataset that is the same on all workers."""
        raise NotImplementedError

    def _grouped(
        self, dataset: tf.data.Dataset, ends: bool, is_loop: bool
    ) -> tuple[tf.data.Dataset, int]:
        """Groups the batches of this worker's own dataset into steps.

        Returns:
            The input, and how many of its elements a step takes.
        """
        raise NotImplementedError

    def _begin_input(self) -> None:
        if self._worker.has_rounds:
            passes = self._controller.input
            begin = passes.begin_loop if keras_call.current() is None else passes.begin_input
            begin(self._controller.run)

    # The job.

    @property
    def num_replicas_in_sync(self) -> int:
        """Number of replicas over which the loss of an update is averaged.

        This is the number of workers, excluding backup workers, times the devices per worker. In an
        elastic job, it is the number of `pieces`. With any strategy other than
        `SyncReplicasStrategy`, it is 1.
        """
        scale = self._tracer.replica_weighting
        if scale is not None:
            return scale.replicas
        reader = sys._getframe(1).f_globals.get("__name__", "").split(".")[0]
        self._tracer.program_counts_replicas |= reader not in _LIBRARIES
        return self._tracer.replicas_in_update

    @property
    def num_replicas_in_job(self) -> int:
        """Number of replicas (devices) on all workers, including backup workers."""
        return self.num_workers * len(self.extended.worker_devices)

    @property
    def is_open(self) -> bool:
        """Whether this worker is in a multi-worker job; `False` after `close()`."""
        return self._worker.is_open

    @property
    def has_trained(self) -> bool:
        """Whether this worker has taken a training step in a multi-worker job."""
        return self._member is not None and self._controller.run > 0

    @property
    def num_workers(self) -> int:
        """Number of workers in the job, including backup workers."""
        return self._role.num_workers

    @property
    def worker_index(self) -> int:
        """Index (rank) of this worker, starting at 0."""
        return self._role.task_index

    @property
    def is_chief(self) -> bool:
        """Whether this worker is the chief, which should write checkpoints and other files.

        The chief is worker 0. While worker 0 is lost, the remaining worker with the lowest index
        replaces it; in a job without `ps` tasks, this happens only if worker 0's machine is lost.
        Because the chief can change during training, read this property before each write.
        """
        is_chief = self._worker.is_chief_of_script()
        if is_chief and self._worker.lifecycle.current is None:
            private_copies.publish(is_final=True)
        return is_chief

    @property
    def cluster_resolver(self) -> tf.distribute.cluster_resolver.ClusterResolver:
        """The `cluster_resolver` argument, or else a resolver for the detected cluster.

        Without a cluster, the resolver describes worker 0 of an empty cluster.
        """
        return self._cluster_resolver

    @property
    def resume_run(self) -> int:
        """The step at which a custom loop must start; nonzero if this worker rejoins a running job.

        Read it before the first step. Reading it blocks until all workers have joined. With an
        asynchronous strategy, it is always 0.
        """
        if not self._worker.has_rounds:
            return 0
        # Only a step copies the others' weights, so at least one has to be left.
        step = max(0, self._worker.session.wait_started().run - 1)
        self._controller.start_at(step)
        return step

    def synchronize(self) -> None:
        """Combines metrics and layer statistics across workers, as `fit` does after each epoch.

        Use it in custom loops. Every worker must call it at the same point in the script. Metrics
        then hold the results of all workers until the next training step, batch normalization
        statistics are averaged, and a worker whose weights have diverged is resynchronized.
        """
        if self._member is not None:
            self._worker.epochs.synchronize()
        else:
            self._hooks.before_reading_model()

    def report(self) -> Report:
        """Fetches the straggler report of the whole job from the aggregator.

        `print(strategy.report())` shows, for each worker, how many rounds (global steps) it
        contributed to, how many it was too late for, and its delay relative to the median worker.
        The chief also prints the report when the script ends. A worker that reaches a completed
        round *replays* it: it applies the stored result without computing gradients. The printed
        report counts `late` and `replayed` rounds as too late, and `missed` rounds as absent.

        The printed report also flags workers that spent at least 20 % of their step time, and 1 s
        in all, waiting for input. In `fit`, this is the time until a batch is available. In custom
        loops and with `steps_per_execution`, it is the time between two steps, if above 1 ms.

        Returns:
            A `Report`, with the number of `rounds` and a `WorkerReport` for each of the `workers`.
        """
        if self._member is None:
            return Report(self._tracer.lone_steps.count(), ())
        with self._controller.up_to_date():
            return self._member.report()

    def local_report(self) -> LocalReport:
        """Returns this worker's own counters, without querying the aggregator."""
        if not self._worker.has_rounds:
            rounds, seconds = self._tracer.lone_steps.count(), self._tracer.lone_steps.seconds()
            place = self.worker_index, self.num_workers
            return LocalReport(*place, rounds, rounds, 0, 0, 0, seconds)
        with self._controller.up_to_date():
            return self._controller.measurements.local_report()

    def close(self) -> None:
        """Leaves the job. Runs automatically when the script ends; repeated calls do nothing."""
        if self._member is not None:
            self._member.close()

    @property
    def limit_gbps(self) -> float:
        """Bandwidth limit per direction in Gbit/s, or 0 for none. Can be set during training."""
        return 0.0 if self._member is None else self._worker.session.limiters[0].gbps

    @limit_gbps.setter
    def limit_gbps(self, gbps: float) -> None:
        for limiter in () if self._member is None else self._worker.session.limiters:
            limiter.gbps = gbps
