"""The base of the strategies in which every worker trains by its own clock."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.observability.mixing_reports import Exchanges, MixingReport
from tf_syncdist.step.step_graph import check_not_compiled
from tf_syncdist.strategies.learners.exchangers import Exchanger
from tf_syncdist.strategies.learners.learners import LearnerStep, MixedVariables, wire_dtype
from tf_syncdist.strategies.learners.nonblocking_steps import NonblockingSteps
from tf_syncdist.strategies.mixing_strategy import MixingFitHooks, MixingStrategy
from tf_syncdist.tf_internals import graph_adapter, op_types, subgraphs, variable_adapter
from tf_syncdist.worker import options
from tf_syncdist.worker.fit_lifecycle import AsyncLifecycle, FitStart
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.options import ConnectionOptions
from tf_syncdist.worker.script_collectives import ScriptCollectives

# How long a worker that hosts the service waits for it to learn of a job in progress: longer than
# the service waits for workers that were there before.
_LEARN_SECONDS = 6.0


class _NonblockingFitHooks(MixingFitHooks):
    """The hooks of a strategy whose workers never wait for each other."""

    def __init__(self, worker: Any, tracer: Any, strategy: MixingStrategy) -> None:
        super().__init__(worker, tracer, strategy)
        # A service that started with this worker learns of a running job from the other workers.
        self._may_find_job = not worker.role.aggregators and worker.is_chief

    def before_reading_model(self) -> None:
        missed = self.worker.member and self.worker.controller.missed
        if missed and self.worker.lifecycle.current is None:
            raise missed.error()
        # Other workers may have trained since this worker's last step.
        self._strategy.synchronize()

    def _lost_by_rejoining(self, call: KerasCall, start: FitStart) -> str:
        # The worker that hosts the aggregator also counts as late in the first epoch of a new job.
        has_missed_epochs = start.epoch > call.arguments.get("initial_epoch", 0)
        is_restarted = self.worker.session.came_again is not None
        return "and has lost its optimizer state" if has_missed_epochs or is_restarted else ""

    def may_save(self, is_epoch_end: bool) -> bool:
        return self.worker.controller.missed is None

    def testing(self, call: KerasCall) -> contextlib.AbstractContextManager:
        self.before_reading_model()
        return super().testing(call)

    def before_training(self) -> None:
        # This comes before the input is created, which is shuffled with the job's seed.
        if not self._may_find_job:
            return
        self._may_find_job, session = False, self.worker.session
        with session.changed:
            session.changed.wait_for(lambda: session.started or session.has_failed, _LEARN_SECONDS)
        session.check()
        if session.started is not None:
            self.worker.share_seed()
            # In a new job, the others are where this worker starts, since they wait for its model.
            self.worker.lifecycle.rejoined_at = session.started.epoch


class NonblockingStrategy(MixingStrategy):
    """Base class of the asynchronous strategies, in which each worker trains at its own pace.

    A slow, hung or failed worker does not block the others. Each worker trains a local model and
    synchronizes it every `period` steps. Everything outside of training, such as `evaluate` and
    `predict`, uses the shared model: the service's central model or, with gossip, the mean of the
    workers' models.
    """

    _hooks_class = _NonblockingFitHooks
    _is_synchronous = False

    def __init__(
        self,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None,
        period: int,
        connection: ConnectionOptions,
    ) -> None:
        options.check_period(period)
        self._period = period
        super().__init__(cluster_resolver, connection)
        if self._learners.count > 1:
            self.close()
            raise ValueError(
                "Asynchronous strategies require workers with one device each, because every "
                f"worker trains one model. Received: {self._learners.count} devices. Start one "
                "worker per device (for example with CUDA_VISIBLE_DEVICES), or use "
                "ModelAveragingStrategy."
            )
        if self._member is None:
            return
        session = self._member.session
        self._exchanger = self._make_exchanger()
        self._worker.epochs = OwnEpochs()
        self._worker.controller = NonblockingSteps(
            session,
            self._exchanger,
            period,
            lambda: self._worker.fit,
            say,
            lambda: self._worker.lifecycle.is_fit_past,
        )
        script = ScriptCollectives(session, lambda: None, lambda: None, say)
        self._worker.lifecycle = AsyncLifecycle(session, self._controller, script)
        self._tracer.controller = self._controller
        self._member.attach(self._controller, self.report, *self._exchanger.ends)
        self._worker.share_seed()

    def _make_exchanger(self) -> Exchanger:
        return Exchanger(self._member.session)

    def _mixed(self, compute: Callable[[], Any], own: list[tf.Variable]) -> Any:
        """Emits a run in which this worker's `own` model is mixed; returns what `compute` does."""
        raise NotImplementedError

    # One run.

    def _emit_run(self, emit: Callable[[], Any], given: Any) -> Any:
        # A run begins when its input is there: an iterator at its end must not begin one.
        flat = tf.nest.flatten(given, expand_composites=True)
        with tf.control_dependencies([t for t in flat if tf.is_symbolic_tensor(t)]):
            return emit()

    def _mix(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        check_not_compiled()
        for optimizer, _ in step.updates:
            for variable in optimizer.variables:
                self._worker.registry.check(variable.value, variable.path)
        self._worker.seeds.fold(step.function.graph.variables)
        model = MixedVariables(step)
        with tf.control_dependencies([self._tracer.token.read_value()]):
            begin = functools.partial(self._controller.begin, model)
            (due,) = graph_adapter.call_python(begin, [], [tf.TensorSpec((), tf.bool)], "begin_run")

        def finish(found: Any) -> Any:
            after = subgraphs.latest(op_types.CALLS)
            with tf.control_dependencies([after] if after is not None else []):
                done = graph_adapter.call_python(self._controller.finish, [], [])
            with tf.control_dependencies([done]):
                self._tracer.lone_steps.emit_count()
            return found

        return tf.cond(
            due, lambda: finish(self._mixed(compute, model.own)), lambda: finish(compute())
        )

    def _exchange(self, values: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Emits an exchange of values, and returns what others say to them."""
        sent = [tf.cast(v, wire_dtype(v)) for v in values]
        found = graph_adapter.call_python(self._controller.exchange, sent, sent, "tf_syncdist_mix")
        return [tf.cast(f, v.dtype) for f, v in zip(found, values, strict=True)]

    # What is seen outside of training.

    def _before_use(self, variable: tf.Variable) -> None:
        is_outside = self._member is not None and self._tracer.site is None
        if is_outside and tf.executing_eagerly() and self._controller.trains(variable):
            self._controller.refresh_if_trained()

    def _before_test(self) -> list[tf.Operation]:
        if graph_adapter.is_compiled():
            return []
        # The variables that the function reads are those that everybody sees.
        return [tf.numpy_function(self._controller.refresh_if_trained, [], [])]

    def _after_outside_write(self, variable: tf.Variable) -> None:
        super()._after_outside_write(variable)
        copies = variable.copies
        is_mixed = bool(copies) and copies[0] is not variable_adapter.components(variable)[0]
        if self._member is None or not is_mixed:
            return
        # A model that was trained earlier, as a teacher or a target network, is not being mixed.
        ref = weakref.ref(variable)
        tf.numpy_function(lambda: self._controller.written(ref()), [], [])

    # Keras.

    def synchronize(self) -> None:
        """Loads the current shared model into the model's variables, without a barrier.

        `fit`, `evaluate`, `predict`, `save` and `get_weights` do this automatically. Other readers,
        such as `tf.train.Checkpoint`, trigger a fetch only if this worker has trained since the
        last one. Call this method first if other workers may have trained in the meantime, or if
        you read the variables in a `tf.function`.
        """
        if self._member is not None:
            self._controller.refresh()

    def distances(self) -> list[float]:
        """Fetches the shared model and returns this worker's distance to it, as a list of one item.

        The distance is the L2 norm of the difference of the trainable weights, divided by the norm
        of the shared model. It is 0 before the first step.
        """
        self.synchronize()
        return super().distances()

    # Reports.

    def report(self) -> MixingReport:
        """Returns the number and staleness of model exchanges, and the distance between models.

        The distance is between this worker's model and the shared model. Print the report for a
        short summary.
        """
        if self._member is None:
            return MixingReport(0, 1, self._tracer.lone_steps.count(), Exchanges())
        return self._controller.mixing_report()


class OwnEpochs:
    """Stands for `EpochState` where metrics are each worker's own."""

    def nothing(self, *_: Any, **__: Any) -> None:
        """Asks nobody."""

    forget_sums = synchronize = read = nothing
