"""Synchronous SGD with backup workers, as a tf.distribute strategy."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.cluster.ports import machine_of
from tf_syncdist.cutoff import CutoffPolicy, waits_for_all
from tf_syncdist.observability import advice
from tf_syncdist.propagation import AutoPropagation, Propagation
from tf_syncdist.propagation.policies import NetworkPropagation, is_divided
from tf_syncdist.strategies.base import KerasStrategy
from tf_syncdist.strategies.replica_fit_hooks import ReplicaFitHooks
from tf_syncdist.strategies.replica_input.division import InputDivision
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.strategies.straggler_advice import StragglerAdvice
from tf_syncdist.training.balancing.share_option import ShareOption, check_equal_parts
from tf_syncdist.training.balancing.turns import TurnPolicy
from tf_syncdist.training.checks.loop_batches import LoopBatches
from tf_syncdist.training.checks.loop_losses import LoopChecks
from tf_syncdist.training.compression.low_rank_tracer import LowRankTracer
from tf_syncdist.training.compression.savings import dense_bytes
from tf_syncdist.training.compression.settings import LowRankCompression
from tf_syncdist.training.data import input_warnings, sharding
from tf_syncdist.training.data.batches import rows
from tf_syncdist.training.data.batches.rows import Part
from tf_syncdist.training.data.input_plan import (
    InputStart,
    ReplicaLayout,
)
from tf_syncdist.training.data.iterators import WorkerDataset
from tf_syncdist.training.data.lone_input import lone_input
from tf_syncdist.training.data.order.input_order import InputOrder
from tf_syncdist.training.elastic.elastic_batches import Unprepared
from tf_syncdist.training.elastic.elastic_controller import SUBDIVISION, ElasticController
from tf_syncdist.training.elastic.elastic_steps import ElasticTracer
from tf_syncdist.training.elastic.pieces import PiecesOfBatch, max_equal_pieces
from tf_syncdist.training.job import joining, options
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.keras_hooks import compiled_steps, keras_call, legacy_keras, patches
from tf_syncdist.training.keras_hooks.compiled_inference import compile_if_requested
from tf_syncdist.training.keras_hooks.frame_filter import filter_frames
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.known_code.stock_steps import StaticSizeNeededError
from tf_syncdist.training.losses import loss_hooks, planning
from tf_syncdist.training.losses.replica_weighting import ReplicaWeighting, UnknownSize
from tf_syncdist.training.metrics.whole_batch_metrics import with_whole_batches
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.step.common_variables import CommonState
from tf_syncdist.training.step.eager_steps import EagerSteps
from tf_syncdist.training.step.partial_steps import PartialController, PartialTracer
from tf_syncdist.training.step.step_graph import run_in_graph
from tf_syncdist.training.step.step_tracing import StepTracer
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.step.update import sums_gradients_first
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.devices import (
    allow_concurrent_operations,
    are_gpus,
    local_devices,
)
from tf_syncdist.training.tf_internals.variables import is_batch_statistic, optimizers_of

# Batch normalization learns badly from the statistics of fewer examples.
_NORMALIZED_ROWS = 16


def _has_narrow_gradients(model: keras.Model) -> bool:
    """Returns whether gradients are scaled to fit float16 or float8."""
    scaler = keras.optimizers.LossScaleOptimizer
    return any(isinstance(optimizer, scaler) for optimizer in optimizers_of(model).values()) or any(
        getattr(variable, "overwrite_with_gradient", False) for variable in model.trainable_weights
    )


def _normalizes_batches(call: KerasCall) -> bool:
    """Returns whether the model, which may not be built yet, has per-replica batch statistics."""
    layers = () if call.is_legacy else adapter.all_layers(call.model)
    return any(
        isinstance(each, keras.layers.BatchNormalization)
        and each.trainable
        and not each.synchronized
        for each in layers
    )


class SyncReplicasStrategy(KerasStrategy):
    """Synchronous data-parallel training on several workers, with `model.fit` or a custom loop.

    Each worker computes gradients on its part of the global batch. An aggregation service averages
    them (all-reduce), and every worker applies the same result, so all workers hold identical
    weights after each step. By default, a step waits for all workers.

    The batch size that you pass to `fit` is the global batch size on any number of workers, so the
    learning rate needs no scaling. `evaluate`, `predict` and `save` run locally on the worker that
    calls them.

    All arguments are optional. They are listed in four groups: stragglers and fault tolerance
    (starting at `backup_workers`), communication (`transport`), security (`insecure`) and
    monitoring (`print_report`).

    Args:
        backup_workers: Number of stragglers that a step does not wait for. Each update uses the
            first `num_workers - backup_workers` gradients to arrive and drops the rest. Set it to 1
            or 2 if the report shows that different workers are slow at different times. Default: 0.
        cutoff: A straggler policy from `tf_syncdist.cutoff`, which decides how long each step
            waits. Use it instead of `backup_workers` if the number of stragglers changes during
            training. See docs/cutoffs.md. Default: `FullSync()`.
        worker_shares: The relative sizes of the workers' parts of each global batch in `fit`, for
            machines of unequal speed or memory. `[2, 1]` gives worker 0 two thirds. "auto" follows
            the speeds that it measures in each epoch, and logs its list. No example is dropped, and
            the update remains that of one process. See docs/cutoffs.md. Default: equal parts.
        partial: Whether a straggler contributes the microbatches that it has finished. Use it if
            some batches take longer than others, such as long sequences. Requires an optimizer with
            `gradient_accumulation_steps`. Default: `False`.
        elastic: Whether workers may join and leave during training, for example on spot instances.
            The connected workers split each batch among themselves, so the global batch size stays
            constant. See docs/elastic.md. Default: `False`.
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
            combined with `backup_workers`, `cutoff` or `partial`. Default: `False`, so each worker
            normalizes its own examples.
        min_workers: Training pauses while fewer workers than this are connected. Increase it if
            updates from only a few workers would harm the model. Default: 1.
        detection_seconds: Heartbeat timeout. The job stops waiting for a worker that has been
            unresponsive for this long, and readmits it as soon as it responds. Detection is faster
            if steps are short (down to 1 s) or the worker's machine is lost. Increase it if
            machines or the network can pause for longer. Default: 3.
        connect_timeout_seconds: How long to wait for the aggregation service, at startup and after
            losing the connection. Increase it if tasks start minutes apart.
            `TF_SYNCDIST_CONNECT_TIMEOUT_SECONDS` takes precedence if it is larger. Default: 30.
        timeout_seconds: How long to wait for other workers, at startup and in each step, before
            raising `WaitTimeoutError`. The timeout does not expire while variables are being
            received. Increase it if a single step can take longer. Default: 600.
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
            it cannot be combined with `backup_workers`. Default: `False`.
        nonfinite: How to handle gradients that contain NaN or Inf. "pass" sends them unchecked,
            "drop" excludes the worker from the step, and "error" raises `NonFiniteGradientError` on
            that worker. "drop" and "error" check all gradients before sending any, which takes
            time. Default: "pass".
        history_rounds: Number of past steps whose results the service keeps, so that stragglers can
            catch up. The service keeps more if they fit into `history_bytes`. Default: 4.
        history_bytes: Memory budget for past results. Increase it if the report counts `missed`
            steps. Default: 512 MiB.
        insecure: Whether to allow unencrypted connections between machines. Use it only on a
            trusted network. Default: `False`.
        tls_cert: Path of this task's certificate (PEM). Together with `tls_key` and `tls_ca`, it
            enables TLS on all connections; docs/security.md shows how to create the files. An empty
            string means no certificate. Default: `TF_SYNCDIST_TLS_CERT`.
        tls_key: Path of the certificate's private key (PEM, without a password). Default:
            `TF_SYNCDIST_TLS_KEY`.
        tls_ca: Path of the CA certificate (PEM) that signed the certificates of all tasks. Default:
            `TF_SYNCDIST_TLS_CA`.
        token: A shared secret that every task must have to join the job. Default:
            `TF_SYNCDIST_TOKEN`, if it is set.
        print_report: Whether the chief (normally worker 0) prints the straggler report when the
            script ends; see `report()`. Default: `True`.
        status_port: Port of the status page, or 0 to disable it. See docs/monitoring.md. Default:
            `TF_SYNCDIST_STATUS_PORT` if it is set, and otherwise 0.
        timeline: Path of a Perfetto trace that shows when each worker computed, sent and applied
            gradients. With "trace.json", worker 1 writes "trace.worker-1.json". Default: `None`.
        record_trace: Path of a file in which the service records the step times of all workers.
            Pass the file to `python -m tf_syncdist.simulate` to compare values of `backup_workers`
            and `cutoff`. Default: `None`.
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
        synchronize_batch_norm: bool = False,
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
        min_workers: int = 1,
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
            bucket_bytes=bucket_bytes,
            compression=compression,
            deterministic=deterministic,
            nonfinite=nonfinite,
            history_rounds=history_rounds,
            history_bytes=history_bytes,
            min_workers=min_workers,
            timeline=timeline,
            connection=ConnectionOptions.checked(
                insecure=insecure,
                tls_cert=tls_cert,
                tls_key=tls_key,
                tls_ca=tls_ca,
                token=token,
                transport=transport,
                limit_gbps=limit_gbps,
                detection_seconds=detection_seconds,
                connect_timeout_seconds=connect_timeout_seconds,
                timeout_seconds=timeout_seconds,
                print_report=print_report,
                status_port=status_port,
            ),
        )
        role = joining.resolve(cluster_resolver, given.connection, elastic, max_workers)
        chosen = given.in_cluster(role)
        self._pieces, self._chooses_pieces = chosen.pieces, given.pieces is None
        self._aggregate = chosen.parts_of_batch(role.num_workers)
        self._is_input_for_fit = self._optimizer_sums_gradients = False
        self._has_loop_update = False
        config = functools.partial(chosen.session_config, role, type(self).__name__)
        trace = options.record_trace(record_trace, role)
        if chosen.capabilities(role.num_workers).overlaps:
            allow_concurrent_operations()
        self._join(cluster_resolver, role, chosen.connection, config, trace)
        devices = local_devices()
        tracer = self._make_tracer(chosen, devices)
        hooks = ReplicaFitHooks(
            self._worker,
            tracer,
            self._aggregate,
            elastic,
            chosen.deals_batches,
            chosen.worker_shares,
        )
        super().__init__(tracer, hooks, devices)
        if self._member is not None:
            self._start_training(chosen)

    def _make_tracer(self, chosen: ReplicaOptions, devices: Sequence[str]) -> StepTracer:
        host, capabilities = (
            self._tracer_host(self._aggregate),
            chosen.capabilities(self.num_workers),
        )
        options.check_devices(devices, capabilities.uses_several_devices)
        if (low_rank := chosen.low_rank()) is not None:
            tracer = LowRankTracer(host, capabilities, low_rank.rank)
        else:
            kind = (
                PartialTracer if chosen.partial else ElasticTracer if chosen.pieces else StepTracer
            )
            tracer = kind(host, capabilities, options.COMPRESSIONS[chosen.compression])
        tracer.batch_statistics.synchronizes_all = chosen.synchronize_batch_norm
        return tracer

    def _start_training(self, chosen: ReplicaOptions) -> None:
        """Creates the parts that only a job of several workers has."""
        make_controller, tracer = RunController, self._tracer
        if chosen.partial:
            make_controller = PartialController
        elif chosen.pieces:
            make_controller = functools.partial(ElasticController, pieces=chosen.pieces)
        self._start_rounds(
            CommonState(self._worker.registry, accumulates_sums=bool(chosen.pieces)),
            chosen.propagation,
            chosen.bucket_bytes,
            make_controller,
            is_compressed=chosen.low_rank() is not None,
            nonfinite=chosen.nonfinite,
            overlaps=getattr(chosen.propagation, "overlap", True),
            must_defer=tracer.capabilities.must_defer,
            has_schedules=isinstance(chosen.propagation, AutoPropagation | NetworkPropagation),
        )
        self._member.attach(self._controller, self._final_report)
        self._loop_checks = LoopChecks(lambda: tracer.replicas_in_update, tracer.say)
        self._loop_batches = LoopBatches(
            self._worker.session.say_first_batch, self._worker.inputs.count_steps
        )
        self._worker.inputs.on_uneven_batch = self._on_uneven_batch
        self._eager_runs = EagerSteps(tracer, self._controller)
        self._start_balancing(chosen)

    def _start_balancing(self, chosen: ReplicaOptions) -> None:
        """Creates the parts that divide the work, and that watch for stragglers."""
        worker, shares, devices = self._worker, chosen.worker_shares, self.extended.worker_devices
        layout = ReplicaLayout(
            self._aggregate,
            tuple(devices),
            has_gpus=are_gpus(devices),
            is_elastic=bool(self._pieces),
            whole_batches=chosen.deals_batches,
            waits_for_all=waits_for_all(chosen.cutoff),
            changes_shares=shares.is_auto,
        )
        if chosen.whole_batches and chosen.elastic:
            worker.say_once(input_warnings.ELASTIC_IGNORES_WHOLE_BATCHES)
        drops_examples = chosen.partial or not layout.waits_for_all
        self._division = InputDivision(worker, layout, shares, drops_examples, self._begin_input)
        worker.turn_policy = TurnPolicy(shares.shares, may_measure=not chosen.deterministic)
        self._advice = StragglerAdvice(worker, chosen)
        self._controller.after_round = self._after_round

    def _after_round(self, outcome: int) -> None:
        self._division.unused_data.after_round(outcome)
        self._advice.after_round()

    def _on_traced(self, traced_step: TracedStep) -> None:
        call = keras_call.current()
        if traced_step.updates and call is None:
            check_equal_parts(self._tracer.capabilities.has_equal_parts, "a custom loop")
            self._has_loop_update = True
        super()._on_traced(traced_step)
        self._advice.record_step(call, bool(self._hooks.why_input_moves_rows))
        self._optimizer_sums_gradients = (
            bool(traced_step.updates) and not traced_step.changes_gradients
        )

    def _final_report(self) -> str:
        report, capabilities = self.report(), self._tracer.capabilities
        machines = [machine_of(address) for address in self._role.workers]
        can_merge = are_gpus(self.extended.worker_devices) and capabilities.uses_several_devices
        can_factorize = capabilities.keeps_compression_error and self._optimizer_sums_gradients
        choices = ["low_rank", "bfloat16"] if can_factorize else ["bfloat16"]
        if isinstance(self._tracer, LowRankTracer):
            choices = []
        plans = self._controller.last_plans
        specs = [spec for plan in plans for spec in plan.specs]
        hosts = {*machines, *map(machine_of, self._role.aggregators)}
        setup = advice.JobSetup(
            uses_network=len(hosts) > 1 or bool(self.limit_gbps),
            sent_bytes=dense_bytes(specs),
            compressed_bytes={name: dense_bytes(specs, name) for name in choices},
            all_reduces=max(len(plans), 1),
            gpu_workers_on_host=machines.count(machine_of(self._role.address)) if can_merge else 0,
            why_not_deferred=self._controller.why_not_deferred if is_divided(specs) else "",
        )
        delays = self._advice.aggregator_delays.recurring()
        lines = [*self._advice.lines(), *advice.about_communication(report, setup, delays)]
        if self._worker.has_nonfinite_loss:
            lines.append(
                "The loss of the last epoch is nan or inf. Check the input for missing values, "
                "and try a lower learning rate."
            )
        return "\n".join([str(report), *lines])

    def scope(self) -> Any:
        """Returns a context manager: build and compile models within it."""
        patches.install_for_legacy_keras()
        return super().scope()

    # Runs.

    @adapter.own_code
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
        kwargs = kwargs or {}
        if self._tracer.site is not None:
            return super().run(fn, args, kwargs, options)
        keyed = args[0] if args and isinstance(args[0], rows.KeyedBatch) else None
        if keyed is not None:
            args = (keyed.batch, *args[1:])
        given = args = self._as_part(args) if args else args
        if keyed is not None:
            given = (keyed._replace(batch=args[0]), *args[1:])
        share = None
        if args and isinstance(args[0], Part):
            args, share = (args[0].batch, *args[1:]), args[0].share
        with contextlib.ExitStack() as stack:
            stack.callback(self._warn_of_local_statistics)
            call = keras_call.current()
            if call is not None and not call.is_legacy and not call.method.startswith("predict"):
                stack.enter_context(with_whole_batches(call.model, self._tracer))
            hides_size = keyed is not None and not keyed.static_sizes
            scale = self._scale_of_losses(fn, args, keyed)
            if scale is not None and hides_size:
                is_for_all_sizes = self._hooks.general_trace is not None
                scale.unknown_size = UnknownSize(keyed.first_size, is_for_all_sizes)
            if scale is not None and scale.replicas > 1:
                scale.shares = self._shares(args[0], share)
            if scale is not None and scale.planned.warning:
                stack.enter_context(self._warning_on_success(scale.planned.warning))
            stack.enter_context(self._tracer.scaling(scale))
            if self._member is None or keras_call.is_local():
                if self._hooks.is_alone_on_devices:
                    # Afterwards, because the step may create its generators.
                    stack.callback(self._worker.seeds.fold)
                if call is not None and call.trains and compiled_steps.compiles(call.model):
                    step = self._converted(fn, args)
                else:
                    step = loss_hooks.with_plan(self._tracer, adapter.convert(fn))
                    step = compile_if_requested(fn, step, self._worker)
                return super().run(step, args, kwargs, options)
            legacy_keras.check(fn)
            if adapter.is_tf_function(fn):
                return self._lifted(fn)(*(args if fn.input_signature else given), **kwargs)
            once = functools.partial(super().run, self._converted(fn, args), args, kwargs, options)
            # An elastic step divides the global batch itself.
            if call is None and not self._pieces:
                stack.enter_context(self._comparing_batches((args, kwargs)))
            if not tf.executing_eagerly():
                return run_in_graph(self._tracer, once, (args, kwargs))
            is_standard = call is not None and call.is_standard
            return self._eager_runs.run(fn, once, call.model if is_standard else None)

    @contextlib.contextmanager
    def _warning_on_success(self, warning: str) -> Iterator[None]:
        yield
        self._tracer.say(warning)

    @contextlib.contextmanager
    def _comparing_batches(self, arguments: Any) -> Iterator[None]:
        """Compares the workers' arguments of `run`, if the function turns out to update a model."""
        self._has_loop_update = False
        yield
        if self._has_loop_update:
            self._loop_batches.after_step(arguments)

    def _warn_of_local_statistics(self) -> None:
        tracer = self._tracer
        statistics, can_synchronize = (
            tracer.batch_statistics,
            tracer.capabilities.all_reduces_in_loss,
        )
        attempt = None if self._pieces else self._hooks.general_trace
        own_size = attempt and rows.size_of_arrays(self._hooks.batch_like(attempt.first_batch))
        if warning := statistics.take_warning(tracer.replicas_in_update, can_synchronize, own_size):
            tracer.say(warning)

    def _scale_of_losses(
        self, step: Callable, batch: tuple, keyed: rows.KeyedBatch | None
    ) -> ReplicaWeighting | None:
        """Returns how the losses of a step of Keras add up; `None` in a custom loop."""
        call, tracer = keras_call.current(), self._tracer
        if call is None or call.is_legacy:
            return None
        in_update = tracer.replicas_in_update
        count = in_update if call.trains else len(self.extended.worker_devices)
        if count == 1 or call.method.startswith("predict"):
            return ReplicaWeighting(count, in_update)
        attempt = self._hooks.general_trace
        given = attempt.first_batch if attempt else batch[0]
        like = self._hooks.batch_like(given)
        if keyed is None:
            static_size = self._static_global_size(call, given, int(count))
            if isinstance(given, Unprepared):
                like = rows.with_static_size(like, static_size)
        elif attempt or keyed.static_sizes:
            static_size = keyed.first_size if attempt else keyed.static_sizes[0]
        else:
            like, static_size = loss_hooks.with_unknown_batch_size(like), None
        kind = "train" if call.trains else "test"
        step = adapter.convert(step)
        planned = planning.plan_of(tracer, call.model, kind, step, like, count, static_size)
        if attempt and not planned.holds_for_all_sizes:
            raise StaticSizeNeededError
        if call.trains:
            self._hooks.test_layers(call, planned)
        scale = ReplicaWeighting(count, in_update, planned)
        scale.is_narrow = _has_narrow_gradients(call.model)
        # Only in Keras' own step is it certain that no other code sees the weighted gradients.
        if call.is_standard and planned.plan.has_one_update and not self._pieces:
            is_direct = sums_gradients_first(call.model.optimizer)
            is_direct &= not planned.plan.reduced_gradients
            scale.may_weight_loss = is_direct and not scale.is_narrow
        # A custom gradient that clips must see each example's gradient at its usual scale.
        scale.is_narrow |= planned.plan.has_custom_gradient and not scale.may_weight_loss
        return scale

    def _static_global_size(self, call: KerasCall, batch: Any, replicas: int) -> int | None:
        """Returns the size of a global batch, if one process would trace with it as a constant."""
        own = batch.source if isinstance(batch, Unprepared) else adapter.select_replica(0, batch)
        size = rows.static_size(own)
        if size is None:
            return call.static_batch_size
        if self._pieces and call.trains:
            return size
        return call.global_batch_size or call.batch_size or size * replicas

    def _as_part(self, args: tuple) -> tuple:
        """Lets what `train_on_batch` or `test_on_batch` has left be a `Part` for each device."""
        call, devices = keras_call.current(), len(self.extended.worker_devices)
        if call is None or call.is_legacy or not call.method.endswith("_on_batch") or self._pieces:
            return args
        is_shared = self._member is not None and call.trains
        if isinstance(args[0], Part) or not (is_shared or devices > 1):
            return args
        share = 1.0
        if is_shared:
            # Another one for each batch, but there is one trace for all.
            like = tf.TensorSpec((), tf.float32)
            (share,) = adapter.call_python(lambda: [np.float32(self._hooks.share)], [], [like])
        part = Part(args[0], share, 0)
        return (part if devices == 1 else rows.for_devices(part, devices), *args[1:])

    def _shares(self, batch: Any, share: Any) -> Sequence[tf.Tensor]:
        """Returns how much of the batch of one of Keras' steps each device has, if that varies."""
        if share is None and (self._member is None or keras_call.is_local()):
            # TensorFlow has cut the batch.
            return rows.shares_of(self.experimental_local_results(batch))
        return () if share is None or self._pieces else self.experimental_local_results(share)

    def _divided(self, step: Callable, compiled_model: Any) -> Callable:
        if keras_call.current() is None:
            step = self._loop_checks.watched(step)
        if not self._pieces:
            return super()._divided(step, compiled_model)
        compiles = compiled_model is not None
        call = keras_call.current()
        how: dict[str, Any] = {"max_pieces": self._pieces}
        if call is not None and not call.is_legacy:
            how |= {"preparer": self._hooks.preparer, "is_of_keras": True}
            if self._chooses_pieces and any(
                is_batch_statistic(v.value) for v in call.model.weights
            ):
                how["min_rows"] = _NORMALIZED_ROWS
            elif self._chooses_pieces and not compiles and self._allows_any_size():
                how["subdivision"] = SUBDIVISION
            how["equal_sizes"] = self._needs_equal_pieces(call)
        cut = functools.partial(PiecesOfBatch, **how)
        return self._tracer.in_pieces(step, cut, compiles, call and call.model.train_function)

    def _needs_equal_pieces(self, call: KerasCall) -> bool:
        """Returns whether pieces must have a static size, and warns if that leaves workers idle."""
        scale, size = self._tracer.replica_weighting, call.global_batch_size
        if scale is None or not (scale.planned.depends_on_size or scale.planned.needs_static_size):
            return False
        if size and (count := max_equal_pieces(size, self._pieces)) < self.num_workers:
            self._tracer.say(
                f"only {count} worker(s) can share a batch of {size}, because the step needs "
                f"pieces of one static size. Use a multiple of {self._pieces} as the batch size"
            )
        return True

    def _allows_any_size(self) -> bool:
        """Returns whether a step depends neither on the size nor on the number of its pieces."""
        scale = self._tracer.replica_weighting
        if scale is None or not scale.planned.holds_for_all_sizes:
            return False
        return not scale.planned.plan.all_reduces_in_step

    # Input.

    def _resumable_input(
        self, dataset: tf.data.Dataset, order: InputOrder, start: InputStart
    ) -> Any:
        """Returns the input of a `ResumableLoop`."""
        if self._member is not None:
            return self._division.divide(dataset, order, None).distribute(self._begin_input, start)
        devices = self.extended.worker_devices
        return lone_input(dataset, order, None, start, self._count_alone, devices)

    def _share_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> WorkerDataset:
        order = self._order_of(dataset, call)
        found = self._division.divide(dataset, order, call)
        if call is None:
            self._loop_checks.begin_input()
        else:
            call.global_batch_size = call.batch_size or adapter.static_batch_size(dataset)
            call.static_batch_size = rows.static_size(dataset.element_spec)
            synchronizes = self._tracer.batch_statistics.synchronizes_all
            min_rows = 1 if synchronizes or not _normalizes_batches(call) else _NORMALIZED_ROWS
            of_fit = {
                "division": self._division.for_fit(dataset, order, call, found, min_rows),
                "input_advice": self._division.advice(call, found),
            }
            call.cleanup.enter_context(adapter.changed(self._hooks, of_fit))
        if found.plan.has_own_batches:
            self._hooks.why_input_moves_rows = (
                "the auto-shard option of the dataset gives each worker whole batches, which are "
                "split over consecutive updates. Remove that option, use "
                "`distribute_datasets_from_function`, or remove `stateful=True`."
            )
        self._hooks.preparer = found.preparer
        share = found.distribute(self._begin_input, call.seekable_start() if call else None)
        if call is not None:
            call.cleanup.callback(share.close)
        return share

    def _grouped(self, dataset: tf.data.Dataset, ends: bool) -> tuple[tf.data.Dataset, int]:
        if not self._hooks.is_elastic:
            dataset = sharding.reporting_size_changes(dataset, self._warn_of_unweighted_batches)
        self._division.use_own_data()
        return super()._grouped(dataset, ends)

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
            self._controller.say_once(input_warnings.UNWEIGHTED_BATCHES, is_common=False)

    # Values.

    def _explain_sum(self, reduce_op: Any) -> None:
        """Says once that a sum is this worker's part, where a custom loop asks for its loss."""
        is_sum = str(getattr(reduce_op, "value", reduce_op)).upper() == "SUM"
        if self._member is not None and is_sum and keras_call.current() is None:
            self._controller.say_once(
                'strategy.reduce("SUM", ...) is the sum over the replicas of this worker only. '
                "For a loss that is divided by the global batch size, it returns only a part of "
                'the total; to log the full loss, see "Custom loops" in docs/keras.md'
            )
