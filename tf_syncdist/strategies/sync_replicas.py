"""Synchronous SGD with backup workers, as a tf.distribute strategy."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.cutoff.planning import CutoffPolicy
from tf_syncdist.data import sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.input_plan import (
    InputStart,
    ReplicaLayout,
)
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.lone_input import lone_input
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.keras_hooks import keras_call, legacy_keras, patches
from tf_syncdist.keras_hooks.frame_filter import filter_frames
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.option_table import Trait, limit
from tf_syncdist.propagation.policies import AutoPropagation, NetworkPropagation, Propagation
from tf_syncdist.step.batch_statistics import (
    MIN_NORMALIZED_ROWS,
    has_local_layers,
)
from tf_syncdist.step.common_variables import CommonState
from tf_syncdist.step.compression.settings import LowRankCompression
from tf_syncdist.step.eager_steps import EagerSteps
from tf_syncdist.step.elastic.elastic_steps import ElasticTracer
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.strategies import step_classes
from tf_syncdist.strategies.base import KerasStrategy
from tf_syncdist.strategies.final_report import FinalReport
from tf_syncdist.strategies.replica_fit_hooks import ReplicaFitHooks
from tf_syncdist.strategies.replica_input.division import InputDivision
from tf_syncdist.strategies.replica_input.input_advice import InputAdvice
from tf_syncdist.strategies.replica_input.memory_guard import MemoryGuard
from tf_syncdist.strategies.replica_input.share_option import ShareOption, check_equal_parts
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.strategies.runners.elastic_runner import ElasticRunner
from tf_syncdist.strategies.runners.local_runner import LocalRunner
from tf_syncdist.strategies.runners.loop_batches import LoopBatches
from tf_syncdist.strategies.runners.loop_losses import LoopChecks
from tf_syncdist.strategies.runners.replica_runner import ReplicaRunner
from tf_syncdist.strategies.runners.request import StepInput, StepKind, StepRequest, StepRunner
from tf_syncdist.strategies.runners.step_executor import StepExecutor
from tf_syncdist.strategies.runners.step_losses import StepLosses
from tf_syncdist.strategies.script_traits import traits_of_step
from tf_syncdist.strategies.straggler_advice import StragglerAdvice
from tf_syncdist.strategies.switched_off import SwitchedOff
from tf_syncdist.tf_internals import graph_adapter, input_adapter, overriding, variable_adapter
from tf_syncdist.tf_internals.devices import (
    allow_concurrent_operations,
    are_gpus,
    local_devices,
)
from tf_syncdist.worker import joining, options
from tf_syncdist.worker.options import ConnectionOptions
from tf_syncdist.worker.turns import TurnPolicy


class SyncReplicasStrategy(KerasStrategy):
    """Synchronous data-parallel training on several workers, with `model.fit` or a custom loop.

    Each worker computes gradients on its part of the global batch. An aggregation service averages
    them (all-reduce), and every worker applies the same result, so all workers hold identical
    weights after each step. By default, every update contains all examples of its batch: if a
    worker is lost during `fit`, the others compute its part.

    The batch size that you pass to `fit` is the global batch size on any number of workers, so the
    learning rate needs no scaling. `evaluate`, `predict` and `save` run locally on the worker that
    calls them.

    All arguments are optional. docs/options.md has settings for common situations, and shows which
    options work together.

    Args:
        backup_workers: Number of stragglers that a step does not wait for. Each update uses the
            first `num_workers - backup_workers` gradients to arrive and drops the rest. The other
            workers get larger parts of the batch, so it pays with machines to spare, or with many
            workers. For a machine that is always slow, use `worker_shares` instead. Default: 0.
        cutoff: A straggler policy from `tf_syncdist.cutoff`, which decides how long each step
            waits. For random delays, pass `LearnedCutoff()`, which needs no tuning. See
            docs/cutoffs.md. Default: `FullSync()`.
        worker_shares: The relative sizes of the workers' parts of each global batch in `fit`, for
            machines of unequal speed or memory. `[2, 1]` gives worker 0 two thirds. "auto" follows
            the speeds that it measures, and logs its list. The update remains that of one process.
            With "auto" and `cutoff=LearnedCutoff()`, the other workers also compute the part of one
            that pauses. A list also divides validation, and a single process ignores it. See
            docs/cutoffs.md. Default: equal parts.
        partial: Whether a straggler contributes the microbatches that it has finished. Use it if
            some batches take longer than others, such as long sequences. Requires an optimizer with
            `gradient_accumulation_steps`. Default: `False`.
        elastic: Whether workers may join and leave during training. The connected workers split
            each batch among themselves, so the global batch size stays constant. Use it to add
            hosts, or to survive a lost worker in a custom loop. It rules out overlap and several
            devices per worker. See docs/elastic.md. Default: `False`.
        pieces: With `elastic`, the number of pieces (per-replica batches) into which each global
            batch is split. More pieces balance the load better on unequal machines; fewer pieces
            use a GPU more efficiently. Default: the smallest power of two that is at least twice
            the maximum number of workers.
        max_workers: With `elastic`, the maximum number of workers. Set it to admit workers that are
            not in the cluster spec. Default: the number of workers in the cluster spec.
        whole_batches: Whether to divide the input at its source, so that each of N workers reads,
            prepares and caches 1/N of it. Each example is used once per epoch, but in other batches
            than in one process. Set it if training waits for input; see docs/input.md. Default:
            `False`, so each worker takes its examples from the batches of one process.
        synchronize_batch_norm: Whether every `BatchNormalization` uses the statistics of the global
            batch, as in one process. It costs two all-reduces per layer and step, and cannot be
            combined with `backup_workers`, `partial`, or a `cutoff` without automatic shares.
            `False` lets each replica normalize its own examples. Default: `None`, which
            synchronizes if a replica has fewer than 16 examples of a batch, or if the replicas'
            parts differ systematically.
        exact: What to do with a step that is not proven to give the result of one process from
            parts of the batch, such as one that compares examples. With `True`, every worker
            computes the whole batch, which gains no speed. With `False`, each replica computes the
            step on its own examples, as with `backup_workers`, `partial`, or a `cutoff` without
            `worker_shares`. See docs/keras.md. Default: `True`.
        min_workers: Training pauses while fewer workers than this are connected. Default: 1.
        skip_lost_examples: Whether to continue without an absent worker's examples if no other
            worker can take them, as with `whole_batches` or a custom loop. Default: `False`, which
            waits for that worker or fails. See docs/guarantees.md.
        detection_seconds: Heartbeat timeout. The job stops waiting for a worker that has been
            unresponsive for this long, and readmits it as soon as it responds. Detection is faster
            if steps are short (down to 1 s) or the worker's machine is lost. Increase it if
            machines or the network can pause for longer. Default: 3.
        connect_timeout_seconds: How long to wait for the aggregation service, at startup and after
            losing the connection. Increase it if tasks start minutes apart.
            `TF_SYNCDIST_CONNECT_TIMEOUT_SECONDS` takes precedence if it is larger. Default: 30.
        timeout_seconds: How long to wait for other workers, at startup and in each step, before
            raising `WaitTimeoutError`. The timeout does not expire while variables are being
            received, or while a worker skips input to resume. Increase it if a single step can take
            longer. Default: 600.
        cluster_resolver: A `tf.distribute.cluster_resolver.ClusterResolver` that describes the
            cluster. By default, the cluster is read from `TF_CONFIG` or Slurm; without either, the
            script trains as a single worker. In a `ps` task, the constructor runs the aggregation
            service and does not return. See docs/cluster.md.
        transport: How gradients reach the aggregation service: "auto", "shared_memory", "tcp" or
            "grpc". "auto" uses shared memory if the service runs on the same machine as the same
            user, and otherwise TCP on a port that the operating system picks. If a firewall blocks
            that port, it logs a message and falls back to the slower gRPC on the port in
            `TF_CONFIG`. With several workers on a machine, "auto" also sums their gradients
            locally, so that the network carries one sum per machine. Default: "auto".
        propagation: The order in which gradients are sent (communication scheduling): "auto", or
            a policy from `tf_syncdist.propagation`. By default, a job on several hosts overlaps
            the transfer with the backward pass and the next forward pass whenever that is faster,
            with the same result. On one host, the default is `FifoPropagation()`. See
            docs/networks.md.
        compression: "float16" or "bfloat16" halves the network traffic by rounding gradients to 11
            or 8 significant bits; they are still summed in float32. "low_rank" or
            `tf_syncdist.LowRankCompression(rank)` sends far less, but changes the updates more. Use
            compression on a slow network; within one machine, it costs more time than it saves. See
            docs/networks.md. Default: `None`.
        bucket_bytes: Message size for gradients: smaller tensors are fused and larger ones are
            split. Default: 1/12 of the total gradient size, from 4 to 16 MiB, and less with more
            workers. On several machines without `ps` tasks, the default gives all machines equal
            parts of up to 16 MiB. With a value, `propagation` defaults to `FifoPropagation()`.
        deterministic: Whether to sum gradients in worker order instead of arrival order, so that
            repeating a job gives bit-identical results. Requires the gradients of all workers, so
            it cannot be combined with `backup_workers`. With `partial=True`, results still depend
            on timing, and a warning says so. Default: `False`.
        nonfinite: How to handle gradients that contain NaN or Inf. "pass" sends them unchecked,
            "drop" excludes the worker from the step, and "error" raises `NonFiniteGradientError` on
            that worker. "drop" and "error" check all gradients before sending any, which takes
            time. Default: "pass".
        history_rounds: Number of past steps whose summed gradients the aggregator keeps, so that
            stragglers can catch up. It keeps more if they fit into `history_bytes`. Default: 4.
        history_bytes: Memory budget for those sums. Increase it if the report counts `missed`
            steps. Default: 512 MiB.
        insecure: Whether to allow unencrypted connections between machines. Use it only on a
            trusted network. Default: `False`.
        tls_cert: Path of this task's certificate (PEM). Together with `tls_key` and `tls_ca`, it
            enables TLS on all connections; docs/security.md shows how to create the files. An empty
            string means no certificate. Default: `TF_SYNCDIST_TLS_CERT`.
        tls_key: Path of its private key (PEM, no password). Default: `TF_SYNCDIST_TLS_KEY`.
        tls_ca: Path of the CA certificate (PEM) that signed the certificates of all tasks. Default:
            `TF_SYNCDIST_TLS_CA`.
        token: A shared secret that every task must have to join the job. Default:
            `TF_SYNCDIST_TOKEN`, which the launcher sets. Without credentials, a job on localhost
            admits only this account.
        print_report: Whether the chief (normally worker 0) prints the straggler report when the
            script ends; see `report()`. Default: `True`.
        status_port: Port of the status page, or 0 to disable it. See docs/monitoring.md. Default:
            `TF_SYNCDIST_STATUS_PORT` if it is set, and otherwise 0.
        timeline: Path of a Perfetto trace that shows when each worker computed, sent and applied
            gradients. With "trace.json", worker 1 writes "trace.worker-1.json". Default: `None`.
        record_trace: Path of a file in which the service records the step times of all workers.
            Pass the file to `python -m tf_syncdist.simulate` to compare values of `backup_workers`
            and `cutoff`. While it records, the first aggregator stays on its host even if that is
            slow. After a restart, it writes "trace.1.npz" instead of "trace.npz". Default: `None`.
        limit_gbps: Bandwidth limit per direction in Gbit/s, to emulate a slow network. On a single
            machine, also pass `transport="tcp"`, because shared memory is not throttled. Assign to
            `strategy.limit_gbps` to change the limit during training. Default: `None`.

    Raises:
        ValueError: If an argument is invalid, or conflicts with another one or with the cluster.
        TypeError: If `propagation` is neither "auto" nor a policy from `tf_syncdist.propagation`.
        ClusterConfigError: If `TF_CONFIG` or `cluster_resolver` does not describe a cluster that
            contains this task.
        CredentialsError: If a certificate, key or token is unusable or would be exposed.
        AggregatorUnreachableError: If the aggregation service does not answer in time.
        UnsupportedVersionError: If the installed TensorFlow or Keras version is not supported.
        OSError: If `timeline` or `record_trace` cannot be written.

    Examples:
        >>> import keras
        >>> strategy = SyncReplicasStrategy()
        >>> with strategy.scope():
        ...     model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        ...     model.compile("sgd", "mse")

    References:
        Chen et al.: Revisiting Distributed Synchronous SGD (backup workers), arXiv 1604.00981.
    """

    _hooks: ReplicaFitHooks

    def __init__(
        self,
        backup_workers: int | None = None,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None = None,
        *,
        cutoff: CutoffPolicy | None = None,
        worker_shares: Sequence[float] | str | None = None,
        partial: bool = False,
        elastic: bool = False,
        pieces: int | None = None,
        max_workers: int | None = None,
        whole_batches: bool = False,
        synchronize_batch_norm: bool | None = None,
        exact: bool = True,
        insecure: bool = False,
        tls_cert: str | None = None,
        tls_key: str | None = None,
        tls_ca: str | None = None,
        token: str | None = None,
        bucket_bytes: int | None = None,
        propagation: Propagation | str | None = None,
        transport: str = "auto",
        compression: LowRankCompression | str | None = None,
        deterministic: bool = False,
        nonfinite: str = "pass",
        history_rounds: int = 4,
        history_bytes: int = 512 * 2**20,
        min_workers: int | None = None,
        skip_lost_examples: bool = False,
        detection_seconds: float = 3.0,
        limit_gbps: float | None = None,
        timeline: str | None = None,
        record_trace: str | None = None,
        connect_timeout_seconds: float = 30.0,
        timeout_seconds: float = 600.0,
        print_report: bool = True,
        status_port: int | None = None,
    ) -> None:
        if isinstance(backup_workers, tf.distribute.cluster_resolver.ClusterResolver):
            raise ValueError(
                "The first argument is the number of backup workers. Received: "
                f"backup_workers={backup_workers!r}. Pass the resolver as `cluster_resolver=`."
            )
        given = ReplicaOptions(
            cutoff=options.policy(backup_workers, cutoff),
            given_propagation=options.propagation(propagation),
            worker_shares=ShareOption.checked(worker_shares),
            partial=partial,
            elastic=elastic,
            pieces=pieces,
            whole_batches=whole_batches,
            synchronize_batch_norm=synchronize_batch_norm,
            exact=exact,
            bucket_bytes=bucket_bytes,
            compression=compression,
            deterministic=deterministic,
            nonfinite=nonfinite,
            history_rounds=history_rounds,
            history_bytes=history_bytes,
            min_workers=min_workers,
            skip_lost_examples=skip_lost_examples,
            timeline=timeline,
            connection=ConnectionOptions.checked(locals()),
        )
        role = joining.resolve(cluster_resolver, given.connection, elastic, max_workers)
        chosen = given.in_cluster(role)
        self._aggregate = chosen.parts_of_batch(role.num_workers)
        self._is_input_for_fit = self._has_own_data = False
        self._chooses_statistics = synchronize_batch_norm is None
        config = functools.partial(chosen.session_config, role, type(self).__name__)
        trace = options.record_trace(record_trace, role)
        if chosen.capabilities(role.num_workers).overlaps:
            allow_concurrent_operations()
        self._join(cluster_resolver, role, chosen.connection, config, trace)
        devices = local_devices()
        self._traits = self._worker.traits = given.traits(role, len(devices))
        chosen.check_devices(role.num_workers, len(devices))
        host = self._tracer_host(self._aggregate)
        tracer = step_classes.make_tracer(host, chosen, role.num_workers)
        hooks = ReplicaFitHooks(self._worker, tracer, chosen, given.pieces is None)
        super().__init__(tracer, hooks, devices)
        losses = StepLosses(tracer, hooks.joined_models.add)
        local = LocalRunner(
            losses, self._compiler, super().run, self._worker, hooks.is_alone_on_devices
        )
        self._runners: dict[StepKind, StepRunner] = {StepKind.LOCAL: local}
        self._training_kind = StepKind.LOCAL
        if self._member is not None:
            self._start_training(chosen)
            self._member.attach(self._controller, self._final_report.text)
            self._training_kind = StepKind.ELASTIC if chosen.pieces else StepKind.REPLICA
            self._runners[self._training_kind] = self._make_runner(
                losses, chosen.pieces, adapts_pieces=given.pieces is None
            )

    def _start_training(self, chosen: ReplicaOptions) -> None:
        """Creates the parts that only a job of several workers has."""
        tracer = self._tracer
        self._start_rounds(
            CommonState(self._worker.registry, accumulates_sums=bool(chosen.pieces)),
            chosen.propagation,
            chosen.bucket_bytes,
            step_classes.controller_factory(chosen),
            is_compressed=chosen.low_rank() is not None,
            nonfinite=chosen.nonfinite,
            overlaps=getattr(chosen.propagation, "overlap", True),
            has_schedules=isinstance(chosen.propagation, AutoPropagation | NetworkPropagation),
            counts_examples=True,
            after_round=self._after_round,
        )
        self._loop_checks = LoopChecks(lambda: tracer.replicas_in_update, tracer.say)
        self._loop_batches = LoopBatches(
            self._worker.session.input_reports.send_batch, self._worker.inputs.count_steps
        )
        self._worker.inputs.on_uneven_batch = self._on_uneven_batch
        self._start_balancing(chosen)
        self._final_report = FinalReport(self._worker, tracer, self._advice)

    def _make_runner(
        self, losses: StepLosses, pieces: int | None, adapts_pieces: bool
    ) -> StepRunner:
        """Returns the runner for the training steps of a job of several workers."""
        tracer, compiler, checks = self._tracer, self._compiler, self._loop_checks
        eager_steps = EagerSteps(tracer, self._controller)
        executor = StepExecutor(tracer, eager_steps, super().run, self._lifted)
        if not pieces:
            return ReplicaRunner(losses, compiler, executor, checks, self._loop_batches)
        assert isinstance(tracer, ElasticTracer)
        return ElasticRunner(losses, compiler, executor, checks, tracer, pieces, adapts_pieces)

    def _start_balancing(self, chosen: ReplicaOptions) -> None:
        """Creates the parts that divide the work, and that watch for stragglers."""
        worker, shares, devices = self._worker, chosen.worker_shares, self.extended.worker_devices
        layout = ReplicaLayout(
            self._aggregate,
            tuple(devices),
            has_gpus=are_gpus(devices),
            is_elastic=bool(chosen.pieces),
            whole_batches=chosen.divides_source,
            waits_for_all=not chosen.drops_gradients,
            changes_shares=shares.is_auto,
            repeats_rounds=chosen.repeats_rounds,
        )
        if chosen.deterministic and (rule := limit(Trait.DETERMINISTIC, chosen.traits())):
            worker.say_once(
                f"runs of this job will differ despite `deterministic=True`, because {rule.why}. "
                f"{rule.fix}"
            )
        drops_examples = chosen.partial or not layout.waits_for_all
        self._division = InputDivision(worker, layout, shares, drops_examples, self._begin_input)
        worker.turn_policy = TurnPolicy(shares.shares, may_measure=not chosen.deterministic)
        self._advice = StragglerAdvice(worker, chosen)
        self._switched_off = SwitchedOff(worker, chosen)

    def _after_round(self) -> None:
        self._advice.after_round()
        self._switched_off.after_round()

    def _on_traced(self, traced_step: TracedStep) -> None:
        call = keras_call.current()
        if traced_step.updates and call is None:
            check_equal_parts(self._tracer.capabilities.has_equal_parts, "a custom loop")
            self._loop_batches.record_update()
        super()._on_traced(traced_step)
        of_step = traits_of_step(traced_step, call, self._has_own_data)
        self._worker.traits = self._traits | of_step
        names = {trait.name for trait in self._worker.traits}
        known = self._worker.session.config.traits
        self._controller.reports.describe_script(sorted(names.difference(known)))
        self._switched_off.record_step(traced_step)
        self._final_report.record_step(traced_step)

    def scope(self) -> Any:
        """Returns a context manager: build and compile models within it."""
        patches.install_for_legacy_keras()
        return super().scope()

    # Steps.

    @graph_adapter.own_code
    @filter_frames
    def run(
        self, fn: Callable, args: tuple = (), kwargs: dict | None = None, options: Any = None
    ) -> Any:
        """Calls `fn` on each local replica. A call that all-reduces gradients is a training step.

        Args:
            fn: The step function.
            args: Positional arguments of `fn`.
            kwargs: Keyword arguments of `fn`.
            options: Ignored.

        Returns:
            The result of `fn`, or its previous result if this worker skips the step to catch up.
        """
        if self._tracer.site is not None:
            # A nested call belongs to the step in progress.
            return super().run(fn, args, kwargs, options)
        request = self._request(fn, StepInput.unwrap(args, kwargs or {}))
        part, extent = request.input.part, None
        if part is not None and request.kind is StepKind.REPLICA:
            extent = variable_adapter.select_replica(0, part.extent)
        try:
            with self._tracer.context.changed(extent=extent):
                result = self._runners[request.kind].run(request)
            self._hooks.check_traced_step(request.call)
            return result
        except Exception:
            if request.call is not None:
                request.call.record_failure(request.input.part)
            raise

    def _request(self, fn: Callable, given: StepInput) -> StepRequest:
        """Decides the kind of a step, and collects the context that Keras cannot pass to `run`."""
        call, hooks = keras_call.current(), self._hooks
        kind = self._training_kind if call is None or call.trains else StepKind.LOCAL
        if kind is not StepKind.LOCAL:
            legacy_keras.check(fn)
        is_divided = call and not (call.is_legacy or call.is_undivided)
        if call is not None and is_divided and call.method.endswith("_on_batch"):
            read_share = (lambda: hooks.share) if kind is StepKind.REPLICA else None
            given = given.with_shares(len(self.extended.worker_devices), read_share)
        return StepRequest(kind, fn, given, call, hooks.general_trace, hooks.preparer)

    # Input.

    def _resumable_input(
        self, dataset: tf.data.Dataset, order: InputOrder, start: InputStart
    ) -> Any:
        """Returns the input of a `ResumableLoop`."""
        if self._member is not None:
            return self._division.divide(dataset, order, None).distribute(self._begin_input, start)
        devices = self.extended.worker_devices
        return lone_input(dataset, order, None, start, self._tracer.lone_steps.count, devices)

    def _complete_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        may_synchronize = self._tracer.replicas_in_update > 1 and self._chooses_statistics
        is_keras_fit = call.method == "fit" and not call.is_legacy
        needs_size = may_synchronize and is_keras_fit and has_local_layers(call.model)
        return call.complete(dataset, needs_size)

    def _prepare_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        self._hooks.divide_steps(call, dataset)
        return dataset

    def _share_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> WorkerDataset:
        order = self._order_of(dataset, call)
        if call is not None and call.is_undivided:
            found = self._division.undivided(dataset, order, call)
            whole = found.distribute(self._begin_input, call.seekable_start())
            call.cleanup.callback(whole.close)
            return whole
        found = self._division.divide(dataset, order, call)
        self._has_own_data = sharding.is_per_worker(dataset)
        self._switched_off.record_input(call, found)
        if call is None:
            self._loop_checks.begin_input()
        else:
            sizes = input_adapter.static_batch_size(dataset), rows.static_size(dataset.element_spec)
            parts = self._tracer.replicas_in_update if call.has_replica_batches else 1
            batch_size, call.static_batch_size = (size and size * parts for size in sizes)
            call.global_batch_size = call.batch_size or batch_size
            synchronizes = self._tracer.batch_statistics.synchronizes_all
            is_local = not (synchronizes or call.is_legacy) and has_local_layers(call.model)
            min_rows = MIN_NORMALIZED_ROWS if is_local else 1
            memory = MemoryGuard(self._worker, self._worker.turn_policy.worker_shares)
            of_fit = {
                "division": self._division.for_fit(dataset, order, call, found, min_rows, memory),
                "memory": memory,
                "step_rows": found.step_rows,
                "input_advice": InputAdvice(self._worker, call, found),
            }
            call.cleanup.enter_context(overriding.changed(self._hooks, of_fit))
        if found.plan.has_own_batches and not (call and call.has_replica_batches):
            self._hooks.why_input_moves_rows = (
                "the auto-shard option of the dataset gives each worker whole batches, which are "
                "split over consecutive updates. Remove that option, use "
                "`distribute_datasets_from_function`, or remove `stateful=True`."
            )
        self._hooks.preparer = found.preparer
        share = found.distribute(self._begin_input, call.seekable_start() if call else None)
        if call is not None:
            call.cleanup.callback(share.close)
        elif not self._has_own_data:
            share.global_batch_size = input_adapter.static_batch_size(dataset)
        return share

    def _grouped(
        self, dataset: tf.data.Dataset, ends: bool, is_loop: bool
    ) -> tuple[tf.data.Dataset, int]:
        is_own = not self._hooks.is_elastic
        if is_own:
            dataset = sharding.reporting_size_changes(dataset, self._warn_of_unweighted_batches)
        self._division.use_own_data()
        self._has_own_data = True
        pad = sharding.emptied if is_loop else sharding.unchanged
        grouped = sharding.group(dataset, len(self.extended.worker_devices), pad)
        watched = self._worker.inputs.watch(
            grouped, ends, not is_own, is_loop=is_loop, pads_with_empty=is_loop and is_own
        )
        return watched, 1

    def _on_loop_input(self, order: InputOrder) -> None:
        if order.reads_own_data and not self._hooks.is_elastic:
            self._loop_batches.own_input = order.key

    def _begin_input(self) -> None:
        # The threads of the input pipeline cannot see the current call.
        self._is_input_for_fit = keras_call.current() is not None
        super()._begin_input()

    def _on_uneven_batch(self) -> None:
        self._loop_checks.on_uneven_batch()
        self._warn_of_unweighted_batches()

    def _warn_of_unweighted_batches(self) -> None:
        """Warns if `fit` reads input that the program has distributed, which carries no shares."""
        if self._is_input_for_fit:
            self._worker.inputs.warn_of_unweighted_batches()

    # Values.

    def _explain_sum(self, reduce_op: Any) -> None:
        """Says once that a sum is this worker's part, where a custom loop asks for its loss."""
        is_sum = str(getattr(reduce_op, "value", reduce_op)).upper() == "SUM"
        if self._member is not None and is_sum and keras_call.current() is None:
            self._controller.notices.say_once(
                'strategy.reduce("SUM", ...) is the sum over the replicas of this worker only. '
                "For a loss that is divided by the global batch size, it returns only a part of "
                'the total; to log the full loss, see "Custom loops" in docs/keras.md'
            )
