"""The base of the strategies in which every worker trains by its own clock."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.observability.mixing_reports import Exchanges, MixingReport
from tf_syncdist.strategies.mixing_strategy import MixingStrategy
from tf_syncdist.training.job import options
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.keras_hooks import method_hooks
from tf_syncdist.training.model_mixing.exchangers import Exchanger
from tf_syncdist.training.model_mixing.learners import LearnerStep, MixedVariables, wire_dtype
from tf_syncdist.training.model_mixing.nonblocking_steps import NonblockingSteps
from tf_syncdist.training.step.step_graph import check_not_compiled
from tf_syncdist.training.tf_internals import adapter, graph_effects

# How long a worker that hosts the service waits for it to learn of a job in progress: longer than
# the service waits for workers that were there before.
_LEARN_SECONDS = 6.0


class NonblockingStrategy(MixingStrategy):
    """Every worker takes its own steps by its own clock, and mixes its model with others'.

    A worker that hangs, fails or is slow holds nobody up. Evaluate and predict, and everything else
    outside of training, see what all workers have come to; each worker's own model is for its
    training only. Models are mixed in one of `period` runs.
    """

    _fits_together = False
    _controller: NonblockingSteps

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
                "Expected workers with one device each, since every worker trains one model. "
                f"Received: {self._learners.count} devices. Start one worker per device (with "
                "CUDA_VISIBLE_DEVICES, for instance), or use ModelAveragingStrategy."
            )
        if self._member is None:
            return
        session = self._member.session
        self._exchanger = self._make_exchanger()
        self._stopping = self._epochs = own = OwnEpochs()
        self._controller = NonblockingSteps(session, self._exchanger, period, lambda: own.fit, say)
        self._runs.controller = self._controller
        self._member.attach(self._controller, self.report, *self._exchanger.ends)
        self._set_common_seed()
        # Where the job is, if this process takes the place of another one of its worker.
        self._in_progress = session.came_again
        # A service that has come with this worker learns of the job from others, if there is one.
        self._may_learn = not self._role.aggregators and self.is_chief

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
                self._registry.check(variable.value, variable.path)
        self._seeds.fold(step.function.graph.variables)
        model = MixedVariables(step)
        with tf.control_dependencies([self._runs.token.read_value()]):
            begin = functools.partial(self._controller.begin, model)
            (due,) = adapter.call_python(begin, [], [tf.TensorSpec((), tf.bool)], "begin_run")

        def finish(found: Any) -> Any:
            after = graph_effects.last_call()
            with tf.control_dependencies([after] if after is not None else []):
                done = adapter.call_python(self._controller.finish, [], [])
            with tf.control_dependencies([done]):
                self._runs.count_alone()
            return found

        return tf.cond(
            due, lambda: finish(self._mixed(compute, model.own)), lambda: finish(compute())
        )

    def _exchange(self, values: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Emits an exchange of values, and returns what others say to them."""
        sent = [tf.cast(v, wire_dtype(v)) for v in values]
        found = adapter.call_python(self._controller.exchange, sent, sent, "tf_syncdist_mix")
        return [tf.cast(f, v.dtype) for f, v in zip(found, values, strict=True)]

    # What is seen outside of training.

    def _before_use(self, variable: tf.Variable) -> None:
        is_outside = self._member is not None and self._runs.site is None
        if is_outside and tf.executing_eagerly() and self._controller.trains(variable):
            self._controller.settle()

    def _before_test(self) -> list[tf.Operation]:
        if adapter.is_compiled():
            return []
        # The variables that the function reads are those that everybody sees.
        return [tf.numpy_function(self._controller.settle, [], [])]

    def _after_outside_write(self, variable: tf.Variable) -> None:
        super()._after_outside_write(variable)
        copies = variable.copies
        is_mixed = bool(copies) and copies[0] is not adapter.components(variable)[0]
        if self._member is None or not is_mixed:
            return
        # A model that was trained earlier, as a teacher or a target network, is not being mixed.
        ref = weakref.ref(variable)
        tf.numpy_function(lambda: self._controller.written(ref()), [], [])

    # Keras.

    def _prepare_test(self, call: method_hooks.KerasCall) -> contextlib.AbstractContextManager:
        # Others may have trained since, so what was seen before will not do.
        self.synchronize()
        return super()._prepare_test(call)

    def _prepare_training(self, call: method_hooks.KerasCall) -> contextlib.AbstractContextManager:
        if self._may_learn:
            # Before the input is made, which is shuffled by the job's seed.
            self._may_learn = False
            self._learn_of_job()
        return super()._prepare_training(call)

    def _learn_of_job(self) -> None:
        session = self._member.session
        with session.changed:
            session.changed.wait_for(lambda: session.started or session.has_failed, _LEARN_SECONDS)
        session.check()
        if session.started is None:
            return
        if session.job_seed != self._common_seed:
            self._set_common_seed()
        # In a new job the others are where this one begins, since they wait for its model.
        self._in_progress = session.started.epoch

    def _begin_fit(self, *_: Any) -> int | None:
        """Returns where a process begins that takes the place of another one of its worker."""
        again, fit = self._in_progress, self._stopping.fit
        if again is None or fit > again.fit:
            return None
        # The program is to see, and may save, what the others have come to, not what it has made
        # itself; a run joins what they train now.
        return again.epoch if fit == again.fit else method_hooks.ONLY_LOOK

    def synchronize(self) -> None:
        """Lets everything outside of training see what all workers have come to now.

        fit, evaluate, predict, save and get_weights of a model do it by themselves. Variables that
        are read otherwise, as by `tf.train.Checkpoint`, are fetched if this worker has trained
        since it saw them last; call this first if others may have, too, or if they are read in a
        tf.function. Nobody waits for anybody.
        """
        if self._member is not None:
            self._controller.refresh()

    # As before evaluate: others may have trained since this worker's last run.
    _before_look = synchronize

    def distances(self) -> list[float]:
        """Returns how far this worker's model is from what all workers have come to now.

        Returns:
            The norm of the difference of what is trained, divided by the norm of the common model;
            zero before the first run.
        """
        self.synchronize()
        return super().distances()

    # Reports.

    def report(self) -> MixingReport:
        """Returns exchanges, staleness, and the distance between models; printed, a few lines.

        Returns:
            A `tf_syncdist.observability.mixing_reports.MixingReport`.
        """
        if self._member is None:
            return MixingReport(0, 1, self._runs.counted_alone()[0], Exchanges())
        return self._controller.mixing_report()


class OwnEpochs:
    """Stands for `Stopping` and `EpochExchange` where metrics and ends are each worker's own."""

    fit = 0
    stopped = False

    def begin_fit(self) -> None:
        self.fit += 1
        self.stopped = False

    def wish(self, stops: bool) -> None:
        self.stopped = bool(stops)

    def nothing(self, *_: Any, **__: Any) -> None:
        """Asks nobody."""

    after_epoch = forget_sums = synchronize = read = nothing
