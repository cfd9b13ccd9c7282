"""The base of the strategies that mix models: every learner takes its own optimizer's step."""

import functools
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.trainee import Setting
from tf_syncdist.cluster import roles
from tf_syncdist.cutoff import FullSync
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.data import sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.input_plan import Reading
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.learner_input import learner_batches
from tf_syncdist.keras_hooks import keras_call, legacy_keras
from tf_syncdist.keras_hooks.compiled_inference import compile_if_requested
from tf_syncdist.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.option_table import Trait
from tf_syncdist.propagation import FifoPropagation
from tf_syncdist.propagation.policies import serialize as serialize_propagation
from tf_syncdist.step.step_graph import run_in_graph
from tf_syncdist.strategies.base import KerasStrategy
from tf_syncdist.strategies.learners.learners import Learners, LearnerStep, LearnerTracer, Mixer
from tf_syncdist.strategies.runners.request import StepInput, StepKind, StepRequest
from tf_syncdist.tf_internals import graph_adapter, variable_adapter
from tf_syncdist.tf_internals.devices import local_devices
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.worker import options
from tf_syncdist.worker.fit_lifecycle import FitStart, StartKind
from tf_syncdist.worker.options import ConnectionOptions
from tf_syncdist.worker.worker import Worker


class MixingFitHooks(FitHooks):
    """The hooks of a strategy whose learners take whole batches."""

    def __init__(self, worker: Worker, tracer: LearnerTracer, strategy: MixingStrategy) -> None:
        super().__init__(worker, tracer, worker.role.num_workers)
        self._strategy = strategy

    @property
    def batches_per_step(self) -> int:
        return self._strategy.num_learners

    @property
    def setting(self) -> Setting:
        return Setting(self.worker, has_learners=self._strategy.num_learners > 1)

    def on_rejoin(self, call: KerasCall, start: FitStart) -> None:
        if lost := self._lost_by_rejoining(call, start):
            self.worker.say_once(
                f"worker {self._index} restarts its learners from the job's model, {lost}",
                is_common=False,
            )

    def _lost_by_rejoining(self, call: KerasCall, start: FitStart) -> str:
        """Describes what else a late worker loses; empty if the worker has missed nothing."""
        lost = "with a peer's optimizer state"
        if start.kind is StartKind.COMPLETED and self._index == 0:
            lost += "; unless it rejoins during a `fit`, any central momentum restarts from zero"
        return lost

    def why_rows_move(self) -> str:
        if self._strategy.num_learners == 1:
            return ""
        return (
            "consecutive batches go to different learners. Use SyncReplicasStrategy, or remove "
            "`stateful=True`."
        )


class MixingStrategy(KerasStrategy):
    """Base class of the strategies that average models instead of gradients.

    Each worker has one or more *learners* (local model replicas). A learner trains on whole batches
    with its own optimizer state, so `num_replicas_in_sync` is 1. Subclasses implement the averaging
    in `_mix`.

    The model that the user's script has built is the *central model*, which `evaluate`, `predict`,
    `save`, `get_weights` and checkpoints use. Values that are assigned to it outside of training,
    for example by `load_weights`, are copied to all learners.
    """

    _hooks_class = MixingFitHooks
    _min_workers = 1
    _slices_batches = False
    _period: int

    def __init__(
        self,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None,
        connection: ConnectionOptions,
        *,
        learners_per_device: int = 1,
        compression: str | None = None,
    ) -> None:
        self._connection = connection
        role = roles.resolve(cluster_resolver)
        self._join(cluster_resolver, role, connection, self._session_config)
        devices = local_devices()
        self._learners = Learners(self._worker, learners_per_device, devices)
        mixer = Mixer(
            self._mix,
            self._before_use,
            self._before_test,
            self._after_outside_write,
            lambda: self._hooks.why_rows_move(),
        )
        # Every contribution is needed, and none is scaled.
        host = self._tracer_host(role.num_workers)
        tracer = LearnerTracer(host, self._learners, mixer, options.MODEL_COMPRESSIONS[compression])
        # Learners are not replicas to TensorFlow: it sees one, on the first device.
        super().__init__(tracer, self._hooks_class(self._worker, tracer, self), devices[:1])

    # What subclasses say.

    def _session_config(self) -> SessionConfig:
        """Returns what this worker tells the service; subclasses add how models are mixed."""
        role, given = self._role, self._connection
        options.check_faults(self._min_workers, given.detection_seconds, role.num_workers)
        return SessionConfig(
            cutoff=serialize(FullSync()),
            propagation=serialize_propagation(FifoPropagation()),
            min_workers=self._min_workers,
            strategy=self._described(),
            traits=(Trait.OTHER_STRATEGY.name,),
            **given.session(role),
        )

    def _described(self) -> str:
        """Returns the strategy with what all workers must give it alike."""
        return f"{type(self).__name__}(period={self._period})"

    def _mix(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        """Emits one run of this worker's learners, and returns what `compute` does.

        Before `compute` emits the learners' steps, models are as they were before these, and
        afterwards as they are after them. It may be called in several branches of a condition, of
        which one is executed. The central model's statistics are the mean over the learners of this
        worker; that is seen to.
        """
        raise NotImplementedError

    def _emit_run(self, emit: Callable[[], Any], given: Any) -> Any:
        """Emits a run, which begins when its input is there; in a job it may be a round."""
        if self._member is None or self._tracer.tried is not None:
            return emit()
        return run_in_graph(self._tracer, emit, given)

    def _before_use(self, variable: tf.Variable) -> None:
        """Is told of a variable before it is read or written."""

    def _before_test(self) -> list[tf.Operation]:
        """Emits what is to happen before a function that trains nothing is executed."""
        return []

    def _after_outside_write(self, variable: tf.Variable) -> None:
        """Is told of a variable after it was written outside of runs: learners take it over."""
        self._learners.restart([variable])

    # Who is there.

    @property
    def num_replicas_in_sync(self) -> int:
        """Always 1, because each learner computes its loss on its own batch."""
        return 1

    @property
    def num_learners(self) -> int:
        """Number of learners (local model replicas) in the whole job."""
        return self.num_workers * self._learners.count

    num_replicas_in_job = num_learners

    @property
    def learners_per_worker(self) -> int:
        """Number of learners (local model replicas) on each worker."""
        return self._learners.count

    @property
    def _is_alone(self) -> bool:
        return self._member is None and self._learners.count == 1

    def distances(self) -> list[float]:
        """Returns each local learner's distance to the central model, without communication.

        A distance is the L2 norm of the difference of the trainable weights, divided by the norm of
        the central model. All distances are 0 before the first step.
        """
        return self._learners.distances()[0]

    # Runs.

    @graph_adapter.own_code
    def run(
        self, fn: Callable, args: tuple = (), kwargs: dict | None = None, options: Any = None
    ) -> Any:
        """Calls `fn` for each learner, and averages the models if `fn` applies an optimizer update.

        Args:
            fn: The step function. It runs as a graph if the job has more than one learner.
            args: Positional arguments of `fn`. Each learner receives its own component of a
                `PerReplica` value.
            kwargs: Keyword arguments of `fn`.
            options: Ignored.

        Returns:
            The result of `fn`, as `PerReplica` values if this worker has several learners.
        """
        kwargs, call = kwargs or {}, keras_call.current()
        if self._is_alone or self._tracer.site is not None or keras_call.is_local():
            step = compile_if_requested(call, fn, fn, self._worker)
            return super().run(step, args, kwargs, options)
        legacy_keras.check(fn)
        if graph_adapter.is_tf_function(fn) or tf.executing_eagerly():
            return self._lifted(fn)(*args, **kwargs)
        request = StepRequest(StepKind.REPLICA, fn, StepInput(args, kwargs), call)
        converted = self._compiler.compiled(request, graph_adapter.convert(fn), weighting=None)
        once = super().run
        args, kwargs = self._cut((args, kwargs))
        emit = functools.partial(
            self._tracer.emit, lambda a, k: once(converted, a, k, options), args, kwargs
        )
        return self._emit_run(emit, (args, kwargs))

    # Keras.

    def _cut(self, values: Any) -> Any:
        """Cuts what `train_on_batch` was given into a piece for each learner of this worker."""
        call, count = keras_call.current(), self._learners.count
        if count == 1 or call is None or call.method != "train_on_batch":
            return values
        return variable_adapter.per_replica([rows.piece(values, n, count) for n in range(count)])

    # Input.

    def _share_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> WorkerDataset:
        opened = None
        if self._member is not None:
            opened = self._worker.inputs.open(dataset, self._order_of(dataset, call))
        own = learner_batches(
            dataset,
            self._learners.count,
            opened,
            self.num_workers,
            is_checked=call is not None,
            batches=(call.batches or None) if call else None,
            batch_size=call.batch_size if call else None,
        )
        found, parts = self._grouped(own.dataset, own.ends, is_loop=call is None)
        if call is None and own.steps is not None:
            found = found.take(own.steps * (parts if own.size is None else 1))
        by_steps = call is not None and call.model.steps_per_execution == 1
        reading = Reading(
            steps_per_iteration=None if call is None else own.steps,
            batches_per_epoch=own.steps,
            parts=parts,
            part_size=own.size,
            # Keras counts runs itself, but not within one execution.
            counts_steps=not by_steps,
            batches_per_step=1 if call is None else own.batches_per_step,
            is_for_fit=by_steps,
        )
        return WorkerDataset(found, reading, self._begin_input, own.passes)

    def _grouped(
        self, dataset: tf.data.Dataset, ends: bool, is_loop: bool
    ) -> tuple[tf.data.Dataset, int]:
        if not (ends and self._is_synchronous) or self._member is None:
            return dataset, self._learners.count
        grouped = sharding.group(dataset, self._learners.count)
        return self._worker.inputs.watch(grouped, ends, is_loop=is_loop), 1
