"""Dispatches the calls of `keras.Model` methods; `fit_driver.py` has the course of a `fit`."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.trainee import Setting
from tf_syncdist.data import input_warnings
from tf_syncdist.data.batches import rows
from tf_syncdist.data.order.input_order import InputOrder, Inputs, StoredOrder
from tf_syncdist.keras_hooks import call_errors, compiled_steps, keras_call, progress
from tf_syncdist.keras_hooks.fit_driver import FitDriver
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.loader_shield import shielding_loaders
from tf_syncdist.keras_hooks.resumable_fit import BackupCallback, ResumableFit
from tf_syncdist.keras_hooks.script_checks import common_warnings, step_resources
from tf_syncdist.keras_hooks.shared_files import SharedFiles, each_callback
from tf_syncdist.step.batch_statistics import BatchStatistics
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.trace_keys import GeneralTrace
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.tf_internals import epoch_iterators, layer_adapter, overriding
from tf_syncdist.tf_internals.number_variables import outside_of_run
from tf_syncdist.tf_internals.replicas import WorkerExtended
from tf_syncdist.tf_internals.variables import recurrent_states
from tf_syncdist.worker.evaluation.validation import Validation
from tf_syncdist.worker.fit_lifecycle import Fit, FitStart, StartKind
from tf_syncdist.worker.metrics import combining, own_logs, whole_batch_metrics
from tf_syncdist.worker.worker import Worker

_ARRAYS = ("x", "y", "sample_weight")
# The attribute of a train function that holds its `TraceValues`.
TRACE_VALUES = "tf_syncdist_trace_values"


class FitHooks:
    """The hooks of one strategy; the patches in `patches.py` call them. Strategies subclass it.

    Args:
        worker: This worker.
        tracer: The strategy's tracer.
        pieces: Into how many pieces a global batch is sliced.

    Attributes:
        supports_legacy_keras: Whether models of `tf_keras` can be trained.
        is_elastic: Whether the pieces of each batch are assigned in each step.
        divides_source: Whether the training input is divided at its source.
        keys_traces: Whether workers get parts of a batch, and so must agree on when to retrace.
        changes_shares: Whether the size of a worker's part may change during a `fit`.
        general_trace: The attempt in progress to trace a step for all batch sizes, if any.
        has_batch_for_each_step: Whether consecutive steps take consecutive batches.
        share: This worker's fraction of the batch that `train_on_batch` was last given.
        driver: Drives the `fit` in progress.
        files: Decides which worker writes the callbacks' files, in a job of several workers.
        warnings: Shows each Python warning once, in a synchronous job.
    """

    supports_legacy_keras = False
    is_elastic = False
    divides_source = False
    keys_traces = False
    changes_shares = False
    general_trace: GeneralTrace | None = None
    has_batch_for_each_step = False

    def __init__(self, worker: Worker, tracer: StepTracer, pieces: int) -> None:
        self.worker, self.tracer, self.pieces = worker, tracer, pieces
        self.share = 1.0
        self.driver: FitDriver | None = None
        self._index = worker.role.task_index
        if worker.member is not None:
            self.files = SharedFiles(worker.session, worker.is_synchronous)
        if worker.has_rounds:
            self.warnings = common_warnings.install(holds_back=self._index > 0)

    @property
    def validation(self) -> Validation | None:
        return None if self.driver is None else self.driver.validation

    @property
    def resumable(self) -> ResumableFit | None:
        return None if self.driver is None else self.driver.resumable

    # What strategies override.

    @property
    def setting(self) -> Setting:
        """The properties of the strategy that the `Checkpointer` needs."""
        return Setting(self.worker)

    @property
    def batches_per_step(self) -> int:
        """How many of the program's batches all workers take in one step."""
        return 1

    def divide_steps(self, call: KerasCall, data: Any) -> None:
        """Called with the global batches of a training call, or with its only global batch."""

    def why_rows_move(self) -> str:
        """Returns why a worker's slice of the batch varies between steps, and the fix.

        The result is empty if they are fixed, as stateful recurrent layers require.
        """
        return ""

    def before_training(self) -> None:
        """Called before `fit` or `train_on_batch` in a job of several workers."""
        self.worker.recover()

    def on_rejoin(self, call: KerasCall, start: FitStart) -> None:
        """Called when `fit` finds that the job has begun the call without this worker."""

    def before_reading_model(self) -> None:
        """Called before all weights of a model are read, as by `save`."""

    def begin_epoch(self, epoch: int) -> None:
        """Called after the user's `on_epoch_begin` callbacks, in a synchronous job."""

    def take_step(self, step: Callable[[Any], Any], batch: Any) -> Any:
        """Calls the traced step of `fit` with a batch, and returns its logs."""
        return step(batch)

    def end_batch(self, batch: int) -> None:
        """Called after the user's `on_train_batch_end` callbacks, in a synchronous job."""

    def may_save(self, is_epoch_end: bool) -> bool:
        """Returns whether a `ModelCheckpoint` may write the current weights."""
        return self.worker.may_save(is_epoch_end)

    def end_epoch(self) -> None:
        """Called after the user's `on_epoch_end` callbacks, in a synchronous job."""

    def end_fit(self) -> None:
        """Hook that is called after the last epoch, before the user's `on_train_end` callbacks."""

    def check_traced_step(self, call: KerasCall | None) -> None:
        """Raises if a backup or this worker's restart would lose state that the step changes."""
        driver = self.driver
        if driver is None or call is None or call.method != "fit" or call.is_legacy:
            return
        if tf.executing_eagerly() or not (driver.resumable or driver.is_late):
            return
        is_divided = self.worker.role.num_workers > 1 and not call.is_undivided
        graph, roots = tf.compat.v1.get_default_graph(), [call.model.train_step, call.model]
        if write := step_resources.unsaved_write(graph, roots, is_divided):
            loser = "A restarted worker" if driver.is_late else "`BackupAndRestore`"
            raise ValueError(f"{loser} cannot restore all state of this model: its step {write}.")

    # Around a method.

    @contextlib.contextmanager
    def around(self, call: KerasCall) -> Iterator[None]:
        """Returns the context manager that wraps a Keras call such as `fit` or `evaluate`."""
        worker, member = self.worker, self.worker.member
        if call.trains:
            own_logs.take_in(call.model, worker.registry.knows)
        progress.choose_verbosity(call, worker.is_chief)
        if member is None:
            with self._fitting(call) if call.method == "fit" else contextlib.nullcontext():
                with call_errors.explaining_memory(call), call.cleanup:
                    self._divide_known_input(call)
                    yield
            return
        with (
            self._training(call) if call.trains else self.testing(call),
            call_errors.explaining_batch_size(self.tracer, call),
            call_errors.explaining_memory(call),
            call_errors.explaining(worker, call),
        ):
            with call.cleanup:
                self._divide_known_input(call)
                yield
            with worker.controller.up_to_date():
                self._after_call(call)

    def _after_call(self, call: KerasCall) -> None:
        is_evaluation = call.method in ("evaluate", "test_on_batch")
        if is_evaluation and self.driver and not epoch_iterators.is_validation(call.arguments):
            self.driver.after_nested_evaluation(call.model)

    def _divide_known_input(self, call: KerasCall) -> None:
        """Handles the training inputs that Keras does not pass to the strategy."""
        if call.method == "fit" and call.has_input:
            self.divide_steps(call, call.data)
        elif call.method == "fit":
            call.cleanup.enter_context(call.recording_first_shapes())
        elif call.trains:
            self.divide_steps(call, tuple(map(call.arguments.get, _ARRAYS)))
            if self.worker.member is not None and not (self.is_elastic or call.is_undivided):
                call.global_batch_size = rows.size_of_arrays(call.arguments.get("x"))
                self._take_own_rows(call)

    def testing(self, call: KerasCall) -> contextlib.AbstractContextManager:
        """Prepares weights and metrics for inference; returns the context to run `call` in.

        `call` is `evaluate`, `predict` or one of their `_on_batch` forms.
        """
        call.cleanup.enter_context(self.worker.controller.up_to_date())
        is_validation = epoch_iterators.is_validation(call.arguments)
        if is_validation:
            # All workers get here, even if the step has no metric whose result they have read.
            self.worker.epochs.synchronize()
        if not call.method.startswith("predict"):
            metrics = [v for metric in call.model.metrics for v in metric.variables]
            self.worker.epochs.forget_sums(v if call.is_legacy else v.value for v in metrics)
        if values := getattr(call.model.train_function, TRACE_VALUES, None):
            kind = "predict" if call.method.startswith("predict") else "test"
            call.around_trace = functools.partial(values.for_inference, kind)
        callbacks = call.arguments.get("callbacks")
        if is_validation and self.validation is not None:
            call.cleanup.enter_context(self.validation.divided(call.model, call.data))
        # The callbacks of a `fit` have been handled by `share_files`.
        return self.files.testing(None if is_validation else callbacks)

    def _training(self, call: KerasCall) -> contextlib.AbstractContextManager:
        call_errors.check_can_train(self.worker, call.model)
        combining.check_rows_stay(recurrent_states(call.model), self.why_rows_move())
        runs_eagerly = self.tracer.capabilities.runs_eagerly
        if call.model.run_eagerly and not runs_eagerly:
            self.worker.say_once(f"`run_eagerly=True` has no effect, because {runs_eagerly}")
        self.before_training()
        if self.driver is not None:
            self.driver.before_nested_training()
        return self._fitting(call) if call.method == "fit" else contextlib.nullcontext()

    def _take_own_rows(self, call: KerasCall) -> None:
        """Replaces the arguments of `train_on_batch` by this worker's rows."""
        worker, arguments, shift = self.worker, call.arguments, 0
        # A straggler must not drop the same piece each time, but a stateful RNN keeps its own.
        if not (self.tracer.capabilities.waits_for_all or recurrent_states(call.model)):
            shift = rows.rotation_in_step(worker.controller.run, self.pieces)
        if 1 < self.pieces < worker.role.num_workers:
            worker.say_once(input_warnings.SHARED_PIECES)
        piece = ((shift + self._index) % self.pieces, self.pieces, worker.session.worker_shares)
        self.share = rows.share_of_arrays(arguments.get("x"), *piece)
        for name in _ARRAYS:
            if arguments.get(name) is not None:
                arguments[name] = rows.piece_of_arrays(arguments[name], *piece)

    @contextlib.contextmanager
    def _fitting(self, call: KerasCall) -> Iterator[None]:
        driver = FitDriver(self, call)
        defers_sigterm = any(
            isinstance(callback, BackupCallback) and callback.options.grace_seconds
            for callback in each_callback(call.arguments.get("callbacks"))
        )
        with contextlib.ExitStack() as stack:
            if self.worker.has_rounds:
                stack.callback(self.worker.rates.end_fit)
            stack.enter_context(shielding_loaders(defers_sigterm))
            stack.enter_context(overriding.changed(self, {"driver": driver}))
            stack.enter_context(driver.running())
            yield

    def order_of(self, inputs: Inputs, fit: Fit, stored: StoredOrder | None) -> InputOrder:
        """Returns the workers' common data order for this `fit`; `stored` is a checkpoint's."""
        worker = self.worker
        if worker.member is None:
            steps = self.tracer.lone_steps.count() + worker.restored_steps
            order = InputOrder(inputs, steps, 0, slices_batches=True)
            if stored is not None:
                order.make_resumable(stored)
            order.adopt({})
            return order
        is_past = worker.is_synchronous and fit.start.kind is StartKind.COMPLETED
        if worker.is_synchronous:
            # An aggregator that this worker has restarted may have learned the job's seed since.
            worker.share_seed()
        return worker.orders.for_fit(inputs, fit.number, is_past, stored)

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
            tracer.context.changed(replica_weighting=None, is_undivided=False),
            overriding.changed(tracer, {"batch_statistics": statistics}),
            whole_batch_metrics.detecting(model, tracer) as names,
        ):
            why_not = compiled_steps.why_not(model, batch, tracer.strategy)
        if names and tracer.capabilities.gathers_for_metrics and tracer.replicas_in_update > 1:
            return why_not or f"the metric {names[0]!r} needs the whole batch"
        return why_not

    # Logs and updates.

    def epoch_logs(self, model: Any, logs: Any) -> Any:
        """Returns the logs of an epoch's last step, combined over all workers."""
        call = keras_call.current()
        if call is not None and call.method == "evaluate" and isinstance(logs, dict):
            return own_logs.of_all_devices(model, logs)
        if not (self.worker.has_rounds and call is not None and call.method == "fit" and logs):
            return logs
        return own_logs.common(model, logs, self.worker.logs.combined)

    def batch_logs(self, model: keras.Model, logs: Any) -> Any:
        """Returns the logs of a training step for the global batch."""
        if not (self.tracer.all_reduces_gradients and isinstance(logs, dict)):
            return logs
        self.worker.epochs.synchronize(compares=False)
        return own_logs.like(logs, own_logs.common(model, logs, self.worker.logs.combined))

    def logs_in_fit(self, model: keras.Model, logs: Any, may_be_read: bool) -> Any:
        """Like `batch_logs`, but communicates only if no round has carried the metrics."""
        site = self.worker.controller.step.site
        has_round = site and site.carried and not site.variables_to_undo.accumulations
        if may_be_read and not has_round:
            return self.batch_logs(model, logs)
        return self.worker.logs.of_last_round(model, logs)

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
        if self.worker.is_open and not is_in_step and not layer_adapter.in_symbolic_scope():
            raise outside_of_run(f"an update by the optimizer {optimizer.name!r}")


def hooks_of(strategy: tf.distribute.Strategy) -> FitHooks | None:
    """Returns the hooks of a strategy of this package; `None` for any other strategy."""
    extended = strategy.extended
    hooks = extended.fit_hooks if isinstance(extended, WorkerExtended) else None
    return hooks if isinstance(hooks, FitHooks) else None
