"""Drives the worker's life cycle through one call of `fit`; see `worker/fit_lifecycle.py`."""

import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints.call_fingerprint import record_call_without_backup
from tf_syncdist.checkpoints.fit_results import call_identity, private_copies
from tf_syncdist.cluster import departures
from tf_syncdist.data.call_input import EMPTY_INPUT
from tf_syncdist.errors import ModelMismatchError
from tf_syncdist.keras_hooks import (
    call_errors,
    compiled_steps,
    fit_callbacks,
    fit_inputs,
    legacy_keras,
    progress,
    shared_files,
    training_callbacks,
)
from tf_syncdist.keras_hooks.fit_position import FitPosition
from tf_syncdist.keras_hooks.generator_pauses import GeneratorPauses
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.keras_result import KerasResult, LegacyResult
from tf_syncdist.keras_hooks.resumable_fit import BackupCallback, ResumableFit
from tf_syncdist.keras_hooks.script_checks import batch_logs, training_settings
from tf_syncdist.keras_hooks.shared_files import each_callback
from tf_syncdist.keras_hooks.strategy_hooks import StrategyHooks
from tf_syncdist.tf_internals import epoch_iterators, overriding, variables
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.worker import fit_start, peer_exits, refusal
from tf_syncdist.worker.evaluation.validation import Validation, has_batch_hooks
from tf_syncdist.worker.fit_lifecycle import Fit, StartKind
from tf_syncdist.worker.hook_tracker import HookTracker
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.metrics import own_logs
from tf_syncdist.worker.script_ending import is_clean_exit

_STATELESS = {"LearningRateScheduler"}


class FitDriver:
    """Implements `FitEvents`. Its methods are listed in the order of their use.

    Attributes:
        validation: Divides the validation data, in a synchronous job.
        resumable: Saves the checkpoints, if the call has a `BackupAndRestore`.
    """

    _fit: Fit
    _position: FitPosition
    _tracker: HookTracker

    def __init__(self, hooks: StrategyHooks, call: KerasCall) -> None:
        self.validation: Validation | None = None
        self.resumable: ResumableFit | None = None
        self._hooks, self._call, self._worker = hooks, call, hooks.worker
        self._index = hooks.worker.role.task_index
        self._given = [*each_callback(call.arguments.get("callbacks"))]
        files = None if hooks.worker.member is None else hooks.files
        self._result = KerasResult(hooks.setting, call, files)
        # The callbacks that a late worker skips, and what undoes that after an epoch.
        self._skippable = [c for c in self._given if not isinstance(c, BackupCallback)]
        self._unskip = call.cleanup.enter_context(contextlib.ExitStack())
        self._has_trained = self._has_narrowed_input = self._is_ending_epoch = False
        self._has_evaluated = False
        self._steps_done = 0

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Returns the context in which Keras' `fit` runs."""
        try:
            with self._keeping_outer_flag(), self._running():
                yield
            # Another worker may have exited in `on_train_end`, while this one waited for it.
            peer_exits.check(self._worker, self._fit.number, is_at_end=True)
        except SystemExit as error:
            self._record_exit(error)
            raise
        self._record_weights()

    @contextlib.contextmanager
    def _keeping_outer_flag(self) -> Iterator[None]:
        """A nested `fit` must not make the outer one forget that its callbacks lack state."""
        worker = self._worker
        if not worker.has_rounds or worker.lifecycle.current is None:
            yield
            return
        is_missing = worker.controller.step.lag.lacks_script_state
        try:
            yield
        finally:
            worker.controller.state.record_script_state(is_missing)

    def _record_exit(self, error: SystemExit) -> None:
        if not is_clean_exit(error):
            return
        self._record_weights()
        if isinstance(error, peer_exits.PeerExit):
            departures.record(exit_of=error.worker)
            say(
                f"worker {self._index} exits in `fit`, because the script has called `sys.exit` on "
                f"worker {error.worker} after step {error.step}"
            )
        elif self._worker.member is not None:
            departures.record(exit_of=self._index)
            say(f"worker {self._index} has called `sys.exit(0)` in `fit`, which ends the job")

    def _record_weights(self) -> None:
        if self._call.model.built:
            self._worker.record_weights(self._call.model.trainable_weights)

    @contextlib.contextmanager
    def _running(self) -> Iterator[None]:
        worker, call = self._worker, self._call
        owner = LegacyResult(call) if call.is_legacy else self._result
        # The added callbacks stay until the life cycle has captured or restored their state.
        with contextlib.ExitStack() as callbacks, contextlib.ExitStack() as stack:
            if worker.member is not None:
                worker.seeds.fold()
                stack.enter_context(call_errors.explaining(worker, call))
            self._fit = fit = stack.enter_context(worker.lifecycle.fitting(owner, self._label))
            if worker.has_rounds:
                stack.enter_context(peer_exits.following(worker, fit.number))
            self._position = FitPosition(worker, call, fit)
            worker.check_code()
            self._result.is_training = fit.start.kind is not StartKind.COMPLETED
            self._result.callbacks.begin(fit.start.is_late and not call.is_legacy)
            self._tracker = HookTracker(worker, fit.decisions)
            stack.enter_context(
                self._tracker.sharing(None if call.is_legacy else self._result.callbacks)
            )
            private_copies.begin_fit(is_with_worker_0=fit.leader == 0 and not fit.start.is_late)
            if fit.start.is_late:
                self._hooks.on_rejoin(call, fit.start)
            self._load_backup(stack)
            if worker.member is None and self.resumable is None:
                yield
                self._hooks.end_fit()
                return
            pauses = stack.enter_context(contextlib.closing(GeneratorPauses()))
            if worker.has_rounds:
                pauses.install(call, self._given)
            self._prepare_input()
            first = fit_callbacks.FirstCallback(self, pauses)
            callbacks.enter_context(self._with_callbacks(first))
            with (
                fit_callbacks.stopping_together(call.model, fit.decisions),
                fit_callbacks.marking_errors(first, lambda: worker.is_chief),
            ):
                yield
            peer_exits.check(worker, fit.number, is_at_end=True)
            if self.resumable is not None:
                self.resumable.checkpointer.finish()
            if worker.has_rounds:
                fit.attachment = self._hooks.warnings.shown
        if worker.has_rounds:
            self._hooks.warnings.release(fit.attachment or ())
            self._result.callbacks.check_best_model()
            if not call.is_legacy:
                self._result.finish_files(fit)
        if self.resumable is not None:
            self.resumable.checkpointer.keep_until_script_ends()

    def _label(self) -> int:
        call, epochs = self._call, self._call.arguments.get("epochs", 1)
        settings = training_settings.settings_of(
            call.model, batch_size=call.batch_size, epochs=epochs
        )
        return call_identity.label_of(settings)

    def _load_backup(self, stack: contextlib.ExitStack) -> None:
        call = self._call
        backup = next((c for c in self._given if isinstance(c, BackupCallback)), None)
        if call.is_legacy:
            return
        if backup is None:
            epochs = call.arguments.get("epochs")
            record_call_without_backup(call.model, epochs, call.batch_size, call.examples)
            return
        self.resumable = resumable = ResumableFit(
            backup.options, self._hooks.setting, call.model, call, self._fit, self._result
        )
        stack.enter_context(contextlib.closing(resumable.checkpointer))
        stack.enter_context(overriding.changed(backup, {"fit": resumable}))
        result = resumable.checkpointer.stored_result(call.arguments.get("epochs", 1))
        if result is not None:
            self._fit.result = result
            self._result.is_training = self._result.is_from_peer = False
            # A kept checkpoint is not specific to one run of the script.
            self._result.callbacks.replays_logs = backup.options.delete_checkpoint

    def _prepare_input(self) -> None:
        """Fixes the order of the inputs, before Keras reads any of them."""
        hooks, worker, call = self._hooks, self._worker, self._call
        stored = None
        if self.resumable is not None and hooks.setting.is_data_parallel:
            stored = self.resumable.stored_order()
        if worker.member is None and stored is None:
            return
        call.unwrap_own_data()
        if worker.has_rounds and self._fit.start.kind is not StartKind.COMPLETED:
            self._has_narrowed_input = fit_inputs.compare(hooks, call, self._fit)
        self._result.order = order = fit_inputs.fix_order(hooks, call, self._fit, stored)
        if worker.has_rounds:
            # `begin_fit` sets worker 0's first epoch, but Keras would ignore a zero there.
            call.arguments["initial_epoch"] = 0 if self._index else call.first_epoch
        if worker.has_rounds and not call.is_legacy:
            self.validation = Validation(hooks.tracer, worker, order)
            self.validation.has_batch_callbacks = any(map(has_batch_hooks, self._given))

    def _with_callbacks(
        self, first: fit_callbacks.FirstCallback
    ) -> contextlib.AbstractContextManager:
        worker, call = self._worker, self._call
        last = fit_callbacks.LastCallback(self, first)
        if call.is_legacy:
            first, last = legacy_keras.adapted(first), legacy_keras.adapted(last)
            return fit_callbacks.added(call, [first], [last])
        # Keras would call its own `History` last, so a checkpoint or transfer would lack an epoch.
        is_list = isinstance(call.arguments.get("callbacks"), keras.callbacks.CallbackList)
        has_history = is_list or any(isinstance(c, keras.callbacks.History) for c in self._given)
        history = [] if has_history else [keras.callbacks.History()]
        saver = [] if self.resumable is None else [self.resumable]
        logger = progress.chief_only(call, lambda: worker.is_chief)
        self._skippable += [*history, *logger]
        return fit_callbacks.added(call, [first], [*history, last, *saver, *logger])

    @property
    def _only_fetches_model(self) -> bool:
        """Whether an asynchronous job has completed this `fit`. One step then fetches its model."""
        return self._fit.start.kind is StartKind.COMPLETED and not self._worker.is_synchronous

    @property
    def _is_reported(self) -> bool:
        """Whether the status page shows this `fit`, which it does not for that of a callback."""
        return self._worker.is_open and self._fit.outer is None

    @property
    def takes_steps(self) -> bool:
        return self._result.is_training

    @property
    def is_late(self) -> bool:
        return self._fit.start.is_late

    @property
    def may_change_step(self) -> bool:
        """Whether a callback may set a Python value before the first step, or have it restored."""
        if not self._skippable:
            return False
        return self.is_late or any(map(fit_callbacks.acts_before_step, self._given))

    @property
    def reads_batch_logs(self) -> bool:
        return any(map(batch_logs.reads_batch_logs, self._given))

    def of_leader(self, own: Callable[[], tuple]) -> tuple:
        """Returns the leader's result of `own`, which decides how this call's steps are divided."""
        is_alone = self._worker.member is None
        return own() if is_alone else self._hooks.files.verdict_of_leader(self._fit, own)

    def share_files(self) -> None:
        """Keeps callbacks from overwriting the chief's files. Call it before they get the model."""
        worker, fit, cleanup = self._worker, self._fit, self._call.cleanup
        callbacks = self._call.arguments.get("callbacks")
        if worker.has_rounds or self.resumable is not None:
            cleanup.enter_context(self._result.callbacks.saves.recording())
        is_restored = not self._result.is_training and not self._only_fetches_model
        if worker.member is not None and not (is_restored and self._result.is_from_peer):
            cleanup.enter_context(
                shared_files.guarding_checkpoints(callbacks, self._hooks.may_save)
            )
            count_steps, files = worker.inputs.count_steps, self._hooks.files
            cleanup.enter_context(files.fitting(fit, callbacks, count_steps, self._result))
        if is_restored:
            cleanup.enter_context(shared_files.without_output(callbacks))

    # The start.

    def begin_fit(self, epochs: int, steps_per_epoch: int | None) -> int | None:
        worker, call, fit = self._worker, self._call, self._fit
        if self._is_reported:
            # Legacy Keras has no batch events, so its epochs count as complete.
            self._steps_done = int(steps_per_epoch or 0)
            worker.session.training_reports.begin_fit(fit.number, epochs, self._steps_done)
        # Keras has created the metrics in the meantime.
        own_logs.take_in(call.model, worker.registry.knows)
        if not call.is_legacy:
            self._result.state.begin()
            self._position.record_curriculum(self._result.state)
        if self.resumable is not None:
            self.resumable.restore()
        if fit.start.kind is StartKind.COMPLETED:
            return max(0, epochs - 1) if self._only_fetches_model else epochs
        if worker.member is not None and not worker.is_synchronous:
            if fit.start.is_late and (names := self._result.state.writers - _STATELESS):
                say(
                    f"worker {self._index} starts the callbacks {', '.join(sorted(names))} afresh, "
                    "because an asynchronous strategy does not restore their state from a peer. "
                    "That is harmless if they derive their values from the epoch"
                )
            return fit.start.epoch if fit.start.is_late else None
        first = epoch_iterators.initial_epoch(call.model) or call.first_epoch
        if worker.has_rounds:
            difference = self._compare_settings(epochs, steps_per_epoch)
            first = (
                fit.start.epoch if fit.start.is_late else self._begin_together(difference, first)
            )
        start = call.input_start
        if call.order is not None and call.order.start is not None and start.is_resumed:
            epoch, step = call.order.start
            fit.resume(epoch, step if call.can_seek else 0)
        if fit.start.kind is not StartKind.FRESH:
            start.epochs, start.steps = first - call.first_epoch, fit.start.steps_done(first)
        return first

    def _compare_settings(self, epochs: int, steps_per_epoch: int | None) -> str:
        """Returns a setting in which this worker differs from the leader, or an empty string."""
        hooks, call, fit = self._hooks, self._call, self._fit
        own = training_settings.settings_of(
            call.model, batch_size=call.batch_size, epochs=epochs, steps_per_epoch=steps_per_epoch
        )
        if not (call.order and call.order.reads_own_data):
            own |= training_settings.of_columns([call.data, call.arguments.get("y")])
        elif isinstance(data := call.arguments["x"], tf.data.Dataset):
            # Only finite inputs exchange their sizes.
            is_endless = int(data.cardinality()) == tf.data.INFINITE_CARDINALITY
            own["whether the input is endless"] = is_endless
        if hooks.is_elastic:
            # A worker that joins with other data must not disturb the job.
            compares = fit.start.is_late or self._index == fit.leader
            own |= training_settings.of_arrays(call.arguments, compares)
        of_leader = hooks.files.settings_of_leader(fit, training_settings.packed(own))
        difference = training_settings.first_difference(of_leader, own, self._index)
        if difference and fit.start.is_late and self._has_narrowed_input:
            # The script has derived a schedule or `steps_per_epoch` from its number of files.
            cause = f"its training data has grown since the job started, and {difference}"
            refusal.refuse_for_data(self._worker.session, cause)
        if difference and fit.start.is_late and hooks.is_elastic and self._index:
            raise ModelMismatchError(
                "A joining worker must use the same model and training settings as the running "
                f"job. Received: {difference}. Run the same script with the same arguments, and "
                "with the same data in the same order."
            )
        return difference

    def _begin_together(self, difference: str, own_first_epoch: int) -> int:
        """Adopts the leader's first epoch and `Normalization` statistics; returns that epoch.

        The workers also agree on whether to use XLA, and on whether to shard the validation.
        """
        worker, call, tracer = self._worker, self._call, self._hooks.tracer
        model = call.model
        # All workers compile or none does. The lowest worker that cannot gives its reason.
        why_not = self._hooks.why_not_compiled(model, call.batch_spec)
        rank = worker.role.num_workers - self._index if why_not else 0
        needs_batches = self.validation is not None and self.validation.has_batch_callbacks
        terms = [
            (Combination.LARGEST, rank),
            (Combination.LARGEST, needs_batches),
            (Combination.ONE, [call.first_epoch, own_first_epoch]),
            (Combination.ONE, [v.numpy() for v in training_settings.statistics(model)]),
        ]
        top, needs_batches, epochs, statistics = fit_start.agree(worker, terms, difference)
        if self.validation is not None:
            self.validation.has_batch_callbacks = bool(needs_batches)
        training_settings.normalize_by(model, statistics)
        if top:
            compiled_steps.give_up(model, worker, why_not if top == rank else "")
        if not tracer.all_reduces_gradients and (doubt := own_logs.doubt_without_graph(model)):
            worker.say_once(doubt)
        initial_epoch, first_epoch = map(int, epochs)
        if initial_epoch != call.first_epoch:
            say(
                f"worker {self._index} was given initial_epoch={call.first_epoch}, and uses "
                f"worker {self._fit.leader}'s initial_epoch={initial_epoch} instead"
            )
            call.first_epoch = initial_epoch
        return first_epoch

    # An epoch.

    def before_epoch_begin(self, epoch: int) -> None:
        worker = self._worker
        self._unskip.close()
        self._has_evaluated = False
        self._result.end_epoch = epoch + 1
        worker.lifecycle.begin_epoch(self._fit, epoch)
        if worker.has_rounds:
            worker.common_state.usage.begin_epoch()
        self._tracker.before_epoch_begin(epoch)

    def after_epoch_begin(self, epoch: int) -> None:
        worker, call = self._worker, self._call
        self._tracker.after_hook()
        if self.validation is not None:
            self.validation.epoch = epoch - call.first_epoch
        if worker.has_rounds:
            worker.controller.input.times.pause()
            worker.rates.begin_epoch(self._fit.number, variables.learning_rates(call.model))
            self._hooks.begin_epoch(epoch)
            worker.controller.measurements.speed.reset()
        # The hooks may have divided the input again.
        self._position.begin_epoch(epoch, self._hooks.batches_per_step)

    def before_batch_begin(self) -> None:
        self._tracker.before_batch_begin()

    def after_nested_evaluation(self, model: Any) -> None:
        """Call it when a callback of this `fit` has evaluated a model."""
        self._has_evaluated |= model is self._call.model and self._worker.has_rounds

    def _count_evaluation_once(self) -> None:
        """Keras leaves the state of an evaluation in the training metrics, on every worker."""
        if self._has_evaluated and not (self._worker.is_chief or self._call.is_undivided):
            self._call.model.reset_metrics()
        self._has_evaluated = False

    def after_batch_begin(self, batch: int) -> None:
        self._tracker.after_hook()
        self._count_evaluation_once()
        self._position.after_batch_begin(batch)
        peer_exits.check(self._worker, self._fit.number)

    def before_batch_end(self) -> None:
        self._tracker.before_batch_end()

    def after_batch(self, batch: int, logs: dict | None) -> None:
        self._tracker.after_hook()
        self._steps_done = batch + 1
        # The logs of a step that this worker has not computed may be those of no example.
        if not self._worker.has_rounds or self._worker.controller.step.share:
            self._report(logs, ends_epoch=False)
        self._has_trained = True
        self._worker.check_code()
        self._worker.check_input()
        if self._only_fetches_model:
            self._fit.decisions.request_stop(True)
        if self._worker.has_rounds:
            if self._worker.epochs.is_pending:
                self._count_evaluation_once()
            self._worker.rates.after_batch()
            self._position.after_batch()
            self._hooks.end_batch(batch)
        self._fit.decisions.after_step()

    def _report(self, logs: dict | None, ends_epoch: bool) -> None:
        if self._is_reported and self._fit.begun is not None:
            position = self._fit.begun.epoch, self._steps_done, self._worker.controller.run
            self._worker.session.training_reports.record(*position, logs or {}, ends_epoch)

    def check_epoch_without_logs(self) -> None:
        """Raises a `ValueError` if an input of unknown length has turned out to be empty."""
        worker, call = self._worker, self._call
        is_fresh = self._fit.start.kind is StartKind.FRESH and not call.input_start.is_resumed
        # A single worker gets no batch events, and a custom step need not return logs.
        is_known = worker.has_rounds or (worker.member is None and call.is_standard)
        if is_fresh and is_known and not self._has_trained:
            raise ValueError(EMPTY_INPUT)

    def before_epoch_end(self, epoch: int, logs: dict | None) -> None:
        worker, callbacks = self._worker, self._result.callbacks
        self._position.report_pass()
        progress.count_earlier_steps(self._skippable, self._fit.start.steps_done(epoch))
        if not worker.has_rounds:
            return
        if self._call.combines_logs:
            worker.epochs.end_epoch()
        worker.epochs.synchronize()
        # The coordinator has seen this epoch's batches by now.
        worker.check_input()
        self._tracker.before_epoch_end()
        if self._call.is_legacy:
            return
        training = worker.controller.state.training_callbacks
        skippable = [c for c in self._skippable if training_callbacks.name_of(c) not in training]
        self._unskip.enter_context(callbacks.ending_epoch(epoch, skippable))
        self._is_ending_epoch = True
        # A callback may end the `fit` with an exception.
        callbacks.record_epoch(epoch, logs)

    def before_nested_training(self) -> None:
        """Call it when a callback of this `fit` calls `fit` or `train_on_batch`."""
        if self._is_ending_epoch:
            names = training_callbacks.on_stack(self._skippable)
            self._worker.controller.state.add_training_callbacks(names)

    def after_epoch_end(self, epoch: int, logs: dict | None) -> None:
        self._is_ending_epoch = False
        self._tracker.after_hook()
        self._position.record_end_of_pass(epoch)
        self._result.callbacks.record_epoch(epoch, logs)
        self._report(logs, ends_epoch=True)
        if not self._worker.has_rounds:
            return
        loss = (logs or {}).get("loss")
        self._worker.has_nonfinite_loss = isinstance(loss, float) and not math.isfinite(loss)
        if self._index == min(self._worker.epochs.present, default=None):
            self._result.callbacks.saves.write_numbered()
        warnings, rates = self._hooks.warnings, self._worker.rates
        # A callback of one worker may have drawn from a generator that all must share.
        generators = self._worker.seeds.shared() if self._call.is_undivided else []
        with self._position.ending_epoch(epoch):
            of_lowest = self._fit.decisions.after_epoch(
                [warnings.shown, rates.at_epoch_end(), variables.read(generators)],
                is_reliable=self._worker.controller.step.is_reliable
                and not self._result.has_missed_epochs,
            )
        if of_lowest is not None:
            shown, values, states = of_lowest
            if len(states) == len(generators) and not self._worker.controller.step.is_ahead:
                variables.assign(generators, states)
            warnings.release(shown)
            if self._hooks.tracer.all_reduces_gradients:
                rates.adopt(values)
        self._hooks.end_epoch()

    # The end.

    def before_train_end(self, logs: dict | None) -> None:
        self._unskip.close()
        if self._only_fetches_model:
            # As far as the script can tell, nothing has stopped this `fit`.
            self._fit.decisions.request_stop(False)
        if self._is_reported:
            self._worker.session.training_reports.end_fit()
        self._hooks.end_fit()
        self._worker.lifecycle.end_training(self._fit)
        if self._worker.has_rounds and not self._result.is_from_peer:
            # The script's `on_train_end` may load the best model.
            self._hooks.files.await_restored(self._fit, self._worker.inputs.count_steps)
        epoch_logs = self._result.callbacks.logs
        if self._fit.result is not None and logs is not None and epoch_logs:
            logs.update(epoch_logs[max(epoch_logs)])
