"""Hooks that run around `fit`, `evaluate` and the other methods of `keras.Model`."""

import contextlib
import functools
import re
import signal
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.cluster.interrupts import exit_status
from tf_syncdist.errors import (
    AggregatorUnreachableError,
    ModelMismatchError,
    ServiceError,
    SyncDistError,
    WaitTimeoutError,
)
from tf_syncdist.training.checkpoints import callback_state
from tf_syncdist.training.checkpoints.checkpoint_team import SAVING, CheckpointTeam
from tf_syncdist.training.checkpoints.checkpointer import Setting
from tf_syncdist.training.checks import batch_logs
from tf_syncdist.training.checks.first_examples import FirstBatch
from tf_syncdist.training.data.batches import rows
from tf_syncdist.training.data.order.input_order import InputOrder, Inputs, StoredOrder
from tf_syncdist.training.data.py_datasets import OrderedPyDataset
from tf_syncdist.training.data.training_input import InputStart
from tf_syncdist.training.evaluation.validation import Validation, has_batch_hooks
from tf_syncdist.training.job import fit_start
from tf_syncdist.training.job.fatal_errors import cause_of
from tf_syncdist.training.job.membership import Membership, say
from tf_syncdist.training.job.script_collectives import ScriptPhase
from tf_syncdist.training.job.worker import Worker
from tf_syncdist.training.keras_hooks import (
    building,
    common_warnings,
    compiled_steps,
    fit_callbacks,
    keras_call,
    legacy_keras,
    progress,
    training_settings,
)
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.keras_hooks.resumable_fit import BackupCallback, ResumableFit
from tf_syncdist.training.keras_hooks.shared_files import (
    SharedFiles,
    each_callback,
    guarding_checkpoints,
)
from tf_syncdist.training.metrics import combining, own_logs, whole_batch_metrics
from tf_syncdist.training.step.batch_statistics import BatchStatistics
from tf_syncdist.training.step.step_tracing import StepTracer
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter, epoch_iterators
from tf_syncdist.training.tf_internals.number_variables import outside_of_run
from tf_syncdist.training.tf_internals.replicas import WorkerExtended
from tf_syncdist.training.tf_internals.variables import (
    learning_rates,
    recurrent_states,
    variables_in_training,
)
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.agreements import FIT_END

# If two processes write one `cache(filename)`, one finds the other's lockfile or misses a shard.
_CACHE_CONFLICT = re.compile(r"lockfile|[Ee]xisting cache files|\.data-\d+-of-\d+")


class FitHooks:
    """The hooks of one strategy; the patches in `patches.py` call them. Strategies subclass it.

    Args:
        worker: This worker.
        tracer: The strategy's tracer.
        pieces: Into how many pieces a global batch is sliced.

    Attributes:
        supports_legacy_keras: Whether models of `tf_keras` can be trained.
        is_elastic: Whether the pieces of each batch are assigned in each step.
        deals_batches: Whether each worker creates only its own batches of a `PyDataset`.
        keys_traces: Whether workers get parts of a batch, and so must agree on when to retrace.
        has_batch_for_each_step: Whether consecutive steps take consecutive batches.
        first_batch: The batch for which a new train function is being traced.
        missed_epochs: How many epochs of the current `fit` were over when this worker started.
        share: This worker's fraction of the batch that `train_on_batch` was last given.
        validation: Divides the validation data of the current `fit`.
        resumable: Saves the checkpoints of the current `fit`, if it has a `BackupAndRestore`.
    """

    supports_legacy_keras = False
    is_elastic = False
    deals_batches = False
    keys_traces = False
    has_batch_for_each_step = False

    def __init__(self, worker: Worker, tracer: StepTracer, pieces: int) -> None:
        self.worker, self.tracer, self.pieces = worker, tracer, pieces
        self.share = 1.0
        self.first_batch = FirstBatch()
        self.missed_epochs = 0
        self.validation: Validation | None = None
        self.resumable: ResumableFit | None = None
        self._index = worker.role.task_index
        if worker.member is not None:
            self._files = SharedFiles(worker.session, worker.is_synchronous)
        if worker.has_rounds:
            self._warnings = common_warnings.install(holds_back=self._index > 0)

    # What strategies override.

    @property
    def setting(self) -> Setting:
        """The properties of the strategy that the `Checkpointer` needs."""
        return Setting(self.worker)

    @property
    def batches_per_step(self) -> int:
        """How many of the program's batches all workers take in one step."""
        return 1

    @property
    def tests_layers(self) -> bool:
        """Whether this worker tests a model for layers that mix examples before its first step."""
        return False

    def why_rows_move(self) -> str:
        """Returns why a worker's slice of the batch varies between steps, and the fix.

        The result is empty if they are fixed, as stateful recurrent layers require.
        """
        return ""

    def batch_like(self, batch: Any) -> Any:
        """Returns tensors or specs that describe one replica's part of a batch."""
        return adapter.select_replica(0, batch)

    def before_training(self) -> None:
        """Called before `fit` or `train_on_batch` in a job of several workers."""
        self.worker.recover()

    def before_reading_model(self) -> None:
        """Called before all weights of a model are read, as by `save`."""

    def end_fit(self) -> None:
        """Hook that is called after the last epoch, before the user's `on_train_end` callbacks."""

    # Around a method.

    @contextlib.contextmanager
    def around(self, call: KerasCall) -> Iterator[None]:
        """Returns the context manager that wraps a Keras call such as `fit` or `evaluate`."""
        worker, member = self.worker, self.worker.member
        if call.trains:
            own_logs.take_in(call.model, worker.registry.knows)
        progress.choose_verbosity(call, worker.is_chief)
        if member is None:
            with self._fitting_alone(call) if call.method == "fit" else contextlib.nullcontext():
                yield
            return
        with self._training(call, member) if call.trains else self.testing(call):
            with self._explaining_batch_size(call), self._explaining_errors(call, member):
                with call.cleanup:
                    yield
                worker.controller.settle()

    def testing(self, call: KerasCall) -> contextlib.AbstractContextManager:
        """Prepares weights and metrics for inference; returns the context to run `call` in.

        `call` is `evaluate`, `predict` or one of their `_on_batch` forms.
        """
        self.worker.controller.settle()
        is_validation = epoch_iterators.is_validation(call.arguments)
        if is_validation:
            # All workers get here, even if the step has no metric whose result they have read.
            self.worker.epochs.synchronize()
        if not call.method.startswith("predict"):
            self.worker.epochs.forget_sums()
        callbacks = call.arguments.get("callbacks")
        if is_validation and self.validation is not None:
            call.cleanup.enter_context(self.validation.divided(call.model, call.data))
        # The callbacks of a `fit` have been handled by `share_files`.
        return self._files.testing(None if is_validation else callbacks)

    def _training(self, call: KerasCall, member: Membership) -> contextlib.AbstractContextManager:
        _check_not_compiled(call.model)
        if member.interrupted is not None:
            raise SyncDistError(
                f"This worker cannot train because it was interrupted by {member.interrupted.name} "
                "and has left the job. Restart the script to continue training; evaluate, predict "
                "and save still work."
            )
        # TensorFlow's own error for variables of two strategies does not mention the scope.
        for variable, name in variables_in_training(call.model):
            self.worker.registry.check(variable, name)
        combining.check_rows_stay(recurrent_states(call.model), self.why_rows_move())
        runs_eagerly = self.tracer.capabilities.runs_eagerly
        if call.model.run_eagerly and not runs_eagerly:
            self.worker.say_once(f"`run_eagerly=True` has no effect, because {runs_eagerly}")
        self.before_training()
        if call.method == "fit":
            return self._fitting(call, member)
        if not self.is_elastic:
            call.global_batch_size = rows.size_of_arrays(call.arguments.get("x"))
            self._take_own_rows(call.arguments)
        return contextlib.nullcontext()

    def _take_own_rows(self, arguments: dict[str, Any]) -> None:
        """Replaces the arguments of `train_on_batch` by this worker's rows."""
        # Backup workers see all pieces in turn. Otherwise a worker keeps its piece, as a stateful
        # recurrent layer requires.
        turn = self.worker.controller.run if self.pieces < self.worker.role.num_workers else 0
        index = (turn + self._index) % self.pieces
        self.share = rows.share_of_arrays(arguments.get("x"), index, self.pieces)
        for name in ("x", "y", "sample_weight"):
            if arguments.get(name) is not None:
                arguments[name] = rows.piece_of_arrays(arguments[name], index, self.pieces)

    @contextlib.contextmanager
    def _fitting(self, call: KerasCall, member: Membership) -> Iterator[None]:
        """Wraps a multi-worker `fit` to coordinate data order, backups, stopping and failures."""
        worker = self.worker
        worker.seeds.fold()
        worker.begin_fit()
        begin_section = functools.partial(worker.begin_section, worker.stopping.fit)
        begin_section(ScriptPhase.TRAIN_BEGIN)

        def end_training(logs: Any = None) -> None:
            self.end_fit()
            begin_section(ScriptPhase.TRAIN_END)

        callbacks = [
            keras.callbacks.LambdaCallback(
                on_epoch_begin=lambda epoch, *_: begin_section(ScriptPhase.EPOCH, epoch),
                on_epoch_end=lambda *_: self._before_epoch_end(call),
                on_train_end=end_training,
            ),
            fit_callbacks.FitCallback(self, call),
        ]
        first, last = map(legacy_keras.adapted, callbacks) if call.is_legacy else callbacks
        with contextlib.ExitStack() as stack:
            stack.callback(begin_section, ScriptPhase.OUTSIDE_FIT)
            if worker.is_synchronous:
                stack.enter_context(worker.failures.shared(worker.stopping.fit))
                # `begin_fit` sets worker 0's first epoch, but Keras would ignore a zero there.
                call.arguments["initial_epoch"] = 0 if self._index else call.first_epoch
            for_backups = stack.enter_context(self._backing_up(call))
            self._agree_on_order(call)
            if worker.is_synchronous and not call.is_legacy:
                assert call.order is not None
                validation = Validation(self.tracer, worker, call.order)
                given = each_callback(call.arguments.get("callbacks"))
                validation.has_batch_callbacks = any(map(has_batch_hooks, given))
                stack.enter_context(adapter.changed(self, {"validation": validation}))
            logger = progress.chief_only(call, lambda: worker.is_chief)
            with (
                fit_callbacks.added(call, [first], [last, *for_backups, *logger]),
                fit_callbacks.stopping_together(call.model, worker.stopping),
            ):
                yield
            if worker.is_synchronous and not worker.is_past_fit():
                with self._explaining_errors(call, member):
                    self._wait_for_all_to_succeed()

    @contextlib.contextmanager
    def _fitting_alone(self, call: KerasCall) -> Iterator[None]:
        """Wraps a single-worker `fit` to set up backups and resumable input, if requested."""
        with call.cleanup, self._backing_up(call) as last:
            if last and self.setting.is_data_parallel:
                self._agree_on_order(call)

                def begin_fit(_: Any) -> None:
                    restored = epoch_iterators.initial_epoch(call.model) or call.first_epoch
                    self.missed_epochs = restored - call.first_epoch if call.is_resumed else 0

                for_input = keras.callbacks.LambdaCallback(
                    on_train_begin=begin_fit,
                    on_epoch_begin=lambda epoch, _: self._begin_input_epoch(call, epoch),
                )
                last = [for_input, *last]
            with fit_callbacks.added(call, [], last) if last else contextlib.nullcontext():
                yield
        self.end_fit()

    @contextlib.contextmanager
    def _backing_up(self, call: KerasCall) -> Iterator[list[keras.callbacks.Callback]]:
        """Activates a `BackupAndRestore`, if there is one; yields the callbacks that it needs."""
        given, worker = call.arguments.get("callbacks"), self.worker
        backup = next((c for c in each_callback(given) if isinstance(c, BackupCallback)), None)
        if backup is None or call.is_legacy:
            with adapter.changed(self, {"resumable": None}):
                yield []
            return
        is_late = worker.is_past_fit() or worker.is_late_for_fit()
        resumable = ResumableFit(backup.options, self.setting, call.model, call, is_late)
        # Keras would call its own `History` after the checkpoint, which would then lack an epoch.
        has_history = isinstance(given, keras.callbacks.CallbackList) or any(
            isinstance(callback, keras.callbacks.History) for callback in each_callback(given)
        )
        last = [*([] if has_history else [keras.callbacks.History()]), resumable]
        with (
            contextlib.closing(resumable.checkpointer),
            adapter.changed(backup, {"fit": resumable}),
            adapter.changed(self, {"resumable": resumable}),
        ):
            yield [] if worker.is_past_fit() else last

    def _before_epoch_end(self, call: KerasCall) -> None:
        """Combines the metrics, and sends the callbacks' state to a worker that has rejoined."""
        worker = self.worker
        worker.epochs.synchronize()
        if worker.is_synchronous and worker.epochs.any_lacks_callback_state:
            callbacks = [*each_callback(call.arguments.get("callbacks"))]
            callback_state.share_states(
                worker, CheckpointTeam(worker, SAVING, "callbacks"), callbacks
            )

    def _wait_for_all_to_succeed(self) -> None:
        """Keeps this worker in `fit` for as long as another worker's callback can still fail it."""
        session, fit = self.worker.session, self.worker.stopping.fit
        # Training is complete, whatever happens to the job now.
        with contextlib.suppress(AggregatorUnreachableError, ServiceError, WaitTimeoutError):
            step, shown = session.exchanges.finished, self._warnings.shown
            self._warnings.release(session.collectives.broadcast(FIT_END.at(step, fit), shown))

    @contextlib.contextmanager
    def _explaining_errors(self, call: KerasCall, member: Membership) -> Iterator[None]:
        """Returns a context that re-raises the interrupt or job error behind a TensorFlow error."""
        earlier_signal = member.interrupted
        try:
            yield
        except BaseException as error:
            member.failure = (
                cause_of(self.worker.controller.error or error) if call.trains else None
            )
            received = None if earlier_signal else member.interrupted
            if received is not None and isinstance(error, Exception):
                if received is signal.SIGINT:
                    raise KeyboardInterrupt from None
                raise SystemExit(exit_status(received)) from None
            if isinstance(error, tf.errors.OpError):
                _check_cache_conflict(error)
                if self.worker.controller.error is not None:
                    raise self.worker.controller.error from None
            raise
        member.failure = None

    def own_batch_size(self, call: KerasCall) -> int | None:
        """Returns the number of examples that a replica has of a full batch, if that is known."""
        size = call.global_batch_size or call.batch_size
        replicas = int(self.tracer.replicas_in_update) if call.trains else 1
        return size and -(-size // replicas)

    @contextlib.contextmanager
    def _explaining_batch_size(self, call: KerasCall) -> Iterator[None]:
        """Returns a context that explains a shape error if it comes from dividing the batch."""
        try:
            yield
        except (ValueError, TypeError, tf.errors.InvalidArgumentError) as error:
            own, whole = self.own_batch_size(call), call.global_batch_size
            if call.batch_spec is None or not (own and whole) or isinstance(error, SyncDistError):
                raise
            found = building.batch_size_error(self.tracer, call.model, call.batch_spec, own, whole)
            if found is None:
                raise
            raise found from error

    # The course of a `fit`.

    def order_of(self, inputs: Inputs, stored: StoredOrder | None = None) -> InputOrder:
        """Returns the workers' common data order for this `fit`; `stored` is a checkpoint's."""
        worker = self.worker
        if worker.member is None:
            order = InputOrder(inputs, self.tracer.counted_alone()[0], 0, slices_batches=True)
            if stored is not None:
                order.make_resumable(stored)
            order.adopt({})
            return order
        is_past = worker.is_past_fit()
        if worker.is_synchronous:
            # An aggregator that this worker has restarted may have learned the job's seed since.
            worker.share_seed()
        return worker.orders.for_fit(inputs, worker.stopping.fit, is_past, stored)

    def _agree_on_order(self, call: KerasCall) -> None:
        """Fixes the order of the inputs, before Keras reads any of them."""
        worker, stored = self.worker, None
        if self.resumable is not None and self.setting.is_data_parallel:
            stored = self.resumable.checkpointer.stored_order
        call.order = order = self.order_of(call.inputs(), stored)
        call.cleanup.callback(order.finish)
        arguments, data = call.arguments, call.data
        if isinstance(data, keras.utils.PyDataset) and data.num_batches is not None:
            # A replayed step needs no batch, if each step takes the next one. But Keras' threads
            # start every epoch with the first batch, even in the middle of a pass.
            restarts = data.workers > 1 and arguments.get("steps_per_epoch")
            skips = self.has_batch_for_each_step and not (data.use_multiprocessing or restarts)
            ordered = OrderedPyDataset(
                data,
                order.seed,
                shuffles=bool(arguments.get("shuffle", True)),
                share=(self._index, worker.role.num_workers) if self.deals_batches else (0, 1),
                is_replayed=worker.controller.replays if skips and worker.member else None,
                share_random_state=order.share_python_state,
            )
            arguments.update(x=ordered, shuffle=False)

    def input_start(self, call: KerasCall | None) -> InputStart:
        """Returns the epoch and step at which a resumed or rejoining worker starts to read."""
        if call is None:
            return InputStart(lambda: 0)
        call.can_seek = call.order is not None and call.order.start is not None
        return InputStart(
            lambda: self.missed_epochs,
            lambda: call.resumed_steps(call.first_epoch + self.missed_epochs),
            call.is_resumed,
        )

    def share_files(self, call: KerasCall) -> None:
        """Keeps other workers' callbacks from overwriting worker 0's output files.

        Called before the callbacks receive the model.
        """
        if self.worker.member is not None:
            fit, callbacks = self.worker.stopping.fit, call.arguments.get("callbacks")
            call.cleanup.enter_context(guarding_checkpoints(callbacks, self.worker.may_save))
            is_past, count_steps = self.worker.is_past_fit(), self.worker.inputs.count_steps
            call.cleanup.enter_context(self._files.fitting(fit, callbacks, is_past, count_steps))

    def begin_fit(self, call: KerasCall, epochs: int, steps_per_epoch: int | None) -> int | None:
        """Checks that all workers train in the same way; returns the first epoch."""
        worker, model = self.worker, call.model
        # Keras has created the metrics in the meantime.
        own_logs.take_in(model, worker.registry.knows)
        if worker.is_past_fit():
            worker.warn_of_skipped_fit()
            return sys.maxsize
        started, fit = worker.session.wait_started(), worker.stopping.fit
        is_late = started.in_progress and fit == started.epoch.fit
        own = training_settings.settings_of(
            model, batch_size=call.batch_size, epochs=epochs, steps_per_epoch=steps_per_epoch
        )
        if self.is_elastic:
            # A worker that joins with other data must not disturb the job.
            own |= training_settings.of_arrays(call.arguments, is_late or not self._index)
        of_chief = self._files.settings_of_chief(fit, training_settings.packed(own), not is_late)
        difference = training_settings.first_difference(of_chief, own, self._index)
        if not is_late:
            return self._begin_together(call, difference)
        if difference and self.is_elastic and self._index:
            raise ModelMismatchError(
                "A joining worker must use the same model and training settings as the running "
                f"job. Received: {difference}. Run the same script with the same arguments, and "
                "with the same data in the same order."
            )
        worker.controller.start_at(started.epoch.step)
        callbacks = each_callback(call.arguments.get("callbacks"))
        worker.epochs.lacks_callback_state = callback_state.has_state(callbacks)
        self.missed_epochs = started.epoch.epoch - call.first_epoch
        return int(started.epoch.epoch)

    def _begin_together(self, call: KerasCall, difference: str) -> int:
        """Adopts worker 0's first epoch and `Normalization` statistics; returns that epoch.

        The workers also agree on whether to use XLA, and on whether to shard the validation.
        """
        worker, model = self.worker, call.model
        worker.epochs.lacks_callback_state = False
        # All workers compile or none does. The lowest worker that cannot gives its reason.
        why_not = self.why_not_compiled(model, call.batch_spec)
        rank = worker.role.num_workers - self._index if why_not else 0
        restored = epoch_iterators.initial_epoch(model)
        needs_batches = self.validation is not None and self.validation.has_batch_callbacks
        terms = [
            (Combination.LARGEST, rank),
            (Combination.LARGEST, needs_batches),
            (Combination.ONE, [call.first_epoch, restored or call.first_epoch]),
            (Combination.ONE, [v.numpy() for v in training_settings.statistics(model)]),
        ]
        top, needs_batches, epochs, statistics = fit_start.agree(worker, terms, difference)
        if self.validation is not None:
            self.validation.has_batch_callbacks = bool(needs_batches)
        training_settings.normalize_by(model, statistics)
        if top:
            compiled_steps.give_up(model, why_not if top == rank else "")
        if not self.tracer.all_reduces_gradients and (doubt := own_logs.doubt_without_graph(model)):
            worker.say_once(doubt)
        callbacks = each_callback(call.arguments.get("callbacks"))
        if self.tracer.all_reduces_gradients and (warning := batch_logs.warning_for(callbacks)):
            worker.say_once(warning)
        initial_epoch, first_epoch = map(int, epochs)
        if initial_epoch != call.first_epoch:
            say(
                f"worker {self._index} was given initial_epoch={call.first_epoch}, and uses "
                f"worker 0's initial_epoch={initial_epoch} instead"
            )
            call.first_epoch = initial_epoch
        self.missed_epochs = first_epoch - initial_epoch if call.is_resumed else 0
        return first_epoch

    def why_not_compiled(self, model: Any, batch: Any) -> str:
        """Returns why the requested XLA compilation is impossible, or an empty string."""
        if not compiled_steps.compiles(model):
            return ""
        tracer = self.tracer
        # The trial makes up a batch size, which no warning may quote.
        statistics = BatchStatistics(tracer.batch_statistics.synchronizes_all)
        with (
            tf.init_scope(),
            tracer.at(TracedStep()),
            tracer.scaling(None),
            adapter.changed(tracer, {"batch_statistics": statistics}),
            whole_batch_metrics.detecting(model, tracer) as names,
        ):
            why_not = compiled_steps.why_not(model, batch, tracer.strategy)
        if names and tracer.capabilities.gathers_for_metrics and tracer.replicas_in_update > 1:
            return why_not or f"the metric {names[0]!r} needs the whole batch"
        return why_not

    def begin_epoch(self, call: KerasCall, epoch: int) -> None:
        worker = self.worker
        self._begin_input_epoch(call, epoch)
        if self.validation is not None:
            self.validation.epoch = epoch - call.first_epoch
        worker.session.begin_epoch(worker.stopping.fit, epoch, worker.controller.run)
        if worker.is_synchronous:
            worker.controller.input.times.pause()
            worker.rates.begin_epoch(worker.stopping.fit, learning_rates(call.model))

    def _begin_input_epoch(self, call: KerasCall, epoch: int) -> None:
        worker, data = self.worker, call.arguments.get("x")
        if not isinstance(data, OrderedPyDataset):
            return
        steps = call.arguments.get("steps_per_epoch")
        batches, resumed = steps and steps * self.batches_per_step, call.resumed_steps(epoch)
        is_first = epoch - self.missed_epochs == call.first_epoch
        if is_first:
            data.replay_epochs(range(call.first_epoch, epoch), batches)
        data.begin_epoch(
            epoch, batches, worker.controller.run - resumed if worker.has_rounds else 0
        )
        if is_first and call.is_resumed and not data.skip(resumed) and worker.is_chief:
            say(
                "the resumed position in the input may not be exact, because the `PyDataset` uses "
                "its own random generator, whose state is not saved in a backup"
            )

    def end_batch(self) -> None:
        if self.worker.is_synchronous:
            self.worker.rates.after_batch()
            self.worker.stopping.after_batch()

    def end_epoch(self) -> None:
        if self.worker.is_synchronous:
            found = self.worker.stopping.after_epoch(self._warnings.shown)
            if found is not None:
                self._warnings.release(found)

    # Logs and updates.

    def epoch_logs(self, model: Any, logs: Any) -> Any:
        """Returns the logs of an epoch's last step, combined over all workers."""
        call = keras_call.current()
        if not (self.worker.has_rounds and call is not None and call.method == "fit" and logs):
            return logs
        return own_logs.common(model, logs, self.worker.logs.combined)

    def batch_logs(self, model: keras.Model, logs: Any) -> Any:
        """Returns the logs of `train_on_batch` for the global batch."""
        if not (self.tracer.all_reduces_gradients and isinstance(logs, dict)):
            return logs
        self.worker.epochs.synchronize(compares=False)
        return own_logs.like(logs, own_logs.common(model, logs, self.worker.logs.combined))

    def validation_results(self, model: keras.Model) -> dict[str, Any] | None:
        """Returns the combined metrics of a sharded validation; `None` if it was not sharded."""
        call = keras_call.current()
        is_test = call is not None and call.method == "evaluate"
        return self.validation.results(model) if is_test and self.validation else None

    def check_update(self, optimizer: keras.optimizers.Optimizer, variables: Sequence[Any]) -> None:
        """Raises a `ValueError` if an optimizer is about to update this worker's weights alone.

        Warns if a resumed job would lack the optimizer's state or its variables.
        """
        resumable = self.resumable if self.setting.is_data_parallel else None
        if resumable is not None and not resumable.saves(optimizer, variables):
            self.worker.say_once(
                f"the state of the optimizer {optimizer.name!r} is not saved in backups, so a "
                "resumed job loses it. Make the optimizer and all variables that it trains "
                "attributes of the model"
            )
        is_in_step = self.tracer.site is not None or keras_call.is_local()
        if self.worker.is_open and not is_in_step and not adapter.in_symbolic_scope():
            raise outside_of_run(f"an update by the optimizer {optimizer.name!r}")


def hooks_of(strategy: tf.distribute.Strategy) -> FitHooks | None:
    """Returns the hooks of a strategy of this package; `None` for any other strategy."""
    extended = strategy.extended
    hooks = extended.fit_hooks if isinstance(extended, WorkerExtended) else None
    return hooks if isinstance(hooks, FitHooks) else None


def _check_cache_conflict(error: tf.errors.OpError) -> None:
    if "IteratorGetNext" in str(error) and _CACHE_CONFLICT.search(str(error)):
        raise ValueError(
            "Each worker needs its own dataset cache file. Received: a dataset whose "
            "`cache(filename)` is being written by another worker or iterator. Use "
            '`cache(f"{filename}-{strategy.worker_index}")`, or `cache()` to cache in memory.'
        ) from error


def _check_not_compiled(model: Any) -> None:
    if not isinstance(model, keras.Model) and getattr(model, "jit_compile", None) is True:
        raise ValueError(
            "`jit_compile` must be False or None for a legacy Keras model, because the gradient "
            "all-reduce calls Python code, which XLA cannot compile. Received: jit_compile=True. "
            "Use `model.compile(..., jit_compile=False)`."
        )
