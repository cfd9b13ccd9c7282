"""How a strategy takes part in its job, and what it tells of it: who is there, and how it went."""

import sys
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.cluster.roles import ClusterRole, resolver_of
from tf_syncdist.observability.reports import LocalReport, Report
from tf_syncdist.propagation import Propagation
from tf_syncdist.propagation.policies import cutter
from tf_syncdist.training.job.agreements import CommonRates, EpochExchange, Stopping
from tf_syncdist.training.job.joining import join_or_serve
from tf_syncdist.training.job.membership import Membership, say
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.job.seeds import Seeds
from tf_syncdist.training.losses.replica_count import ReplicaCount
from tf_syncdist.training.metrics import combining
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.step.common_variables import CommonState, optimizer_variables
from tf_syncdist.training.step.step_tracing import Runs
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.replicas import WorkerExtended
from tf_syncdist.training.tf_internals.variables import VariableRegistry
from tf_syncdist.transport.session.session import SessionConfig


class JobMixin:
    """The part of a strategy that is about its job."""

    # Whether workers may wait for one another, and count runs alike.
    _fits_together = True
    # Whether the program has asked how many replicas there are, outside of its steps.
    _program_counts = False

    def __init__(self, runs: Runs, devices: Sequence[str]) -> None:
        """Is called when this worker has joined its job."""
        self._runs = runs
        super().__init__(WorkerExtended(self, devices))

    def _join(
        self,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None,
        role: ClusterRole,
        connection: ConnectionOptions,
        config: Callable[[], SessionConfig],
        record_trace: str = "",
    ) -> None:
        """Connects this worker to the others, if there are any; a `ps` task serves them here."""
        self._cluster_resolver = cluster_resolver or resolver_of(role)
        self._role = role
        self._registry = VariableRegistry()
        self._seeds = Seeds(self._registry, role.task_index)
        self._member = None
        join_or_serve(role, connection, record_trace)
        if role.num_workers > 1:
            printed, port = connection.print_report, connection.status_port
            self._member = Membership(role, config(), printed, record_trace, port)

    def _take_part(
        self,
        state: CommonState,
        propagation: Propagation,
        bucket_bytes: int | None = None,
        make_controller: Callable[..., RunController] = RunController,
        **options: Any,
    ) -> None:
        """Begins this worker's part in a job of several workers."""
        session = self._member.session
        hosts = session.config.on_hosts
        cut = cutter(propagation, bucket_bytes, session.spread, self.num_workers, hosts)
        self._controller = make_controller(session, state, cut, self._before_run, say, **options)
        self._epochs = EpochExchange(session, state, self._controller)
        self._stopping = Stopping(session, self._controller)
        self._rates = CommonRates(session, self._controller, self._epochs.agree)
        self._runs.controller = self._controller
        self._member.attach(self._controller, self.report)
        self._set_common_seed()

    def _set_common_seed(self) -> None:
        # Workers divide a dataset by position, so they must shuffle it alike.
        self._common_seed = self._member.session.job_seed
        common_seed.renew(self._common_seed)

    def _before_run(self) -> None:
        self._epochs.forget_sums()
        self._stopping.before_run()

    def _on_traced(self, site: TracedStep) -> None:
        for optimizer, _ in site.updates:
            for variable in optimizer.variables:
                self._registry.check(variable.value, variable.path)
        used = self._registry.containers(site.variables)
        written = used if site.written is None else self._registry.containers(site.written)
        if site.written is not None:
            combining.check_rows_stay(written, self._why_rows_move())
        site.used = {id(v) for v in used}
        averages = [v.value for o, _ in site.updates for v in adapter.averages_of(o)]
        self._epochs.add(used, written, self._owned(site), site.rules, averages)
        self._seeds.fold(site.variables or ())
        self._controller.input.times.pause()

    def _why_rows_move(self) -> str:
        """Says why a worker is not given the same rows each time, and what to do; or nothing."""
        return ""

    def _owned(self, site: TracedStep) -> list[tf.Variable]:
        """Returns variables that are no statistics although training writes them."""
        return optimizer_variables(site)

    def _read_metric(self, variable: tf.Variable) -> tf.Tensor | None:
        """Returns a metric variable's value over all workers; `None` for this worker's own."""
        if self._member is None:
            return None
        return self._epochs.read(variable, may_exchange=not self._is_local())

    def _begin_input(self) -> None:
        if self._member is not None and self._fits_together:
            self._controller.input.begin_input(self._controller.run)

    @adapter.own_code
    def reduce(self, reduce_op: Any, value: Any, axis: int | None = None) -> Any:
        """Combines a value over this worker's replicas, or its learners; nothing travels.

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
        """Is told of a sum over this worker alone."""

    @property
    def num_replicas_in_sync(self) -> int:
        """N x devices: over how many replicas the loss of an update is averaged."""
        scale = self._runs.loss_scale
        if scale is not None:
            return scale.replicas
        reader = sys._getframe(1).f_globals.get("__name__", "").split(".")[0]
        self._program_counts |= reader not in ("keras", "tensorflow", "tf_keras", "tf_syncdist")
        return self._replicas_in_update

    @property
    def _replicas_in_update(self) -> ReplicaCount:
        return ReplicaCount(self._aggregate * len(self.extended.worker_devices))

    @property
    def num_replicas_in_job(self) -> int:
        """How many replicas the job has, those of backup workers included."""
        return self.num_workers * len(self.extended.worker_devices)

    @property
    def is_open(self) -> bool:
        """Whether this worker takes part in a job of several workers."""
        return self._member is not None and not self._member.is_closed

    @property
    def has_trained(self) -> bool:
        """Whether this worker has begun a run of its job."""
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
        return self.worker_index == 0 if self._member is None else self._member.is_chief

    @property
    def cluster_resolver(self) -> tf.distribute.cluster_resolver.ClusterResolver:
        """The cluster resolver that was given, or one that tells what TF_CONFIG said.

        Without a cluster this is worker 0 of an empty one.
        """
        return self._cluster_resolver

    @property
    def resume_run(self) -> int:
        """The run with which this worker is to begin; not 0 if it comes back to a job.

        A custom loop counts its steps from here. Read it before the first step: it waits until all
        workers have come, and this worker's steps count from it. Where workers do not wait for one
        another, each counts its own steps, and begins with 0.
        """
        if self._member is None or not self._fits_together:
            return 0
        # Only a run takes over what the others have trained, and there may be none left to do.
        run = max(0, self._member.session.wait_started().run - 1)
        self._controller.start_at(run)
        return run

    def synchronize(self) -> None:
        """Combines over all workers, now, what Keras' `fit` combines after every epoch.

        Metrics have the results of all workers until the next training run, the statistics of batch
        normalization are averaged, and a worker whose variables have come to differ is mended.
        Every worker must call it at the same place. For custom loops.
        """
        if self._member is not None:
            self._epochs.synchronize()

    def report(self) -> Report:
        """Returns the counts of the job so far; printed, it is a few plain lines.

        Returns:
            A `tf_syncdist.observability.reports.Report`.
        """
        if self._member is None:
            return Report(self._runs.counted_alone()[0], ())
        self._controller.settle()
        return self._member.report()

    def local_report(self) -> LocalReport:
        """Returns this worker's own counts, without asking anybody."""
        if self._member is None or not self._fits_together:
            rounds, seconds = self._runs.counted_alone()
            place = self.worker_index, self.num_workers
            return LocalReport(*place, rounds, rounds, 0, 0, 0, seconds)
        self._controller.settle()
        return self._controller.report()

    def close(self) -> None:
        """Leaves the job; done by itself when the program ends. May be called twice."""
        if self._member is not None:
            self._member.close()

    @property
    def limit_gbps(self) -> float:
        """How many gigabits per second may pass in each direction; 0 for no limit."""
        return 0.0 if self._member is None else self._member.session.limiters[0].gbps

    @limit_gbps.setter
    def limit_gbps(self, gbps: float) -> None:
        for limiter in () if self._member is None else self._member.session.limiters:
            limiter.gbps = gbps
