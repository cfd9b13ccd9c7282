"""Connects a `Checkpointer` to one call of `fit`."""

import sys
import types
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints import input_settings
from tf_syncdist.checkpoints.backup_matching import CallIdentity
from tf_syncdist.checkpoints.backup_schedule import BackupOptions
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpointer import Checkpointer, TrainingState
from tf_syncdist.checkpoints.fingerprints.call_fingerprint import CallInputs
from tf_syncdist.checkpoints.fit_results import call_identity, log_replay
from tf_syncdist.checkpoints.fit_results.training_result import TrainingResult
from tf_syncdist.checkpoints.result_keeper import CallDescription
from tf_syncdist.checkpoints.trainee import Setting, TrainingInput
from tf_syncdist.data.order.input_order import StoredOrder
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.script_checks import training_settings
from tf_syncdist.keras_hooks.shared_files import each_callback
from tf_syncdist.tf_internals import epoch_iterators, input_adapter, optimizer_adapter, variables
from tf_syncdist.worker.fit_lifecycle import Fit
from tf_syncdist.worker.membership import say

_descriptions = weakref.WeakKeyDictionary[Any, str]()

_LEARNERS_RESTART = (
    "all learners restart from the backup's model and optimizer state, and any central momentum "
    "from zero, so the result differs from an uninterrupted job's"
)
_WORKERS_RESTART = (
    "all workers restart from the backup's model, with the chief's epoch and optimizer state, so "
    "the result differs from an uninterrupted job's"
)


class BackupCallback(keras.callbacks.Callback):
    """The base class by which the hooks recognize the public `BackupAndRestore`.

    Attributes:
        options: Its arguments.
        fit: Set by the hooks during a `fit` under a strategy of this package.
    """

    options: BackupOptions
    fit: ResumableFit | None = None


class TrainedModel:
    """The `Trainee` of a `fit`."""

    def __init__(self, model: keras.Model, call: KerasCall | None) -> None:
        self._model, self._call = model, call

    def variables(self, optimizers: Mapping[str, Sequence[int]]) -> list[Any]:
        model = self._model
        weights, known = model.variables, variables.optimizers_of(model)
        trained = [(model.optimizer, model.trainable_variables)] if model.optimizer else []
        trained += [(known[name], [weights[i] for i in own]) for name, own in optimizers.items()]
        for optimizer, own in trained:
            if not optimizer.built:
                with model.distribute_strategy.scope():
                    optimizer.build(own)
        return [*weights, *(v for optimizer, _ in trained for v in optimizer.variables)]

    def existing_variables(self) -> list[Any]:
        model, further = self._model, self.further_optimizers()
        optimizers = variables.optimizers_of(model)
        saved = [
            one for name, one in optimizers.items() if one is model.optimizer or name in further
        ]
        return [*model.variables, *(v for optimizer in saved for v in optimizer.variables)]

    def roots(self) -> list[Any]:
        return [self._model.train_step, self._model]

    def further_optimizers(self) -> dict[str, list[int]]:
        model, found = self._model, {}
        indices = {id(variable): index for index, variable in enumerate(model.variables)}
        for name, optimizer in variables.optimizers_of(model).items():
            if optimizer is not model.optimizer and optimizer.built:
                trained = [id(variable) for variable in optimizer_adapter.trained_by(optimizer)]
                if indices.keys() >= set(trained):
                    found[name] = [indices[key] for key in trained]
        return found

    def optimized_variables(self) -> list[Any]:
        built = [one for one in variables.optimizers_of(self._model).values() if one.built]
        return [v for one in built for v in (*one.variables, *optimizer_adapter.trained_by(one))]

    def metric_variables(self) -> list[Any]:
        return list(self._model.metrics_variables)

    def recurrent_states(self) -> list[tf.Variable]:
        return variables.recurrent_states(self._model)

    def learning_rates(self) -> list[tf.Variable]:
        return variables.learning_rates(self._model)

    def gradient_scale(self) -> int:
        # In `fit`, the all-reduce averages the accumulated gradients.
        return int(self._model.distribute_strategy.num_replicas_in_sync)

    def callbacks(self) -> list[Any]:
        return [*each_callback(self._call and self._call.arguments.get("callbacks"))]


class ResumableFit(keras.callbacks.Callback):
    """Is called after all other callbacks, so that a checkpoint includes their effects.

    Args:
        options: The arguments of `BackupAndRestore`.
        setting: How the strategy trains.
        model: The model.
        call: The `fit`; `None` without a strategy of this package.
        fit: Its place in the life cycle; `None` likewise.
        result: Captures its result; `None` likewise.
    """

    def __init__(
        self,
        options: BackupOptions,
        setting: Setting,
        model: keras.Model,
        call: KerasCall | None = None,
        fit: Fit | None = None,
        result: TrainingResult | None = None,
    ) -> None:
        super().__init__()
        self.set_model(model)
        trainee, arguments = TrainedModel(model, call), {} if call is None else call.arguments
        replicas = model.distribute_strategy.num_replicas_in_sync
        sketch, rates = None if call is None else call.sketch, trainee.learning_rates()
        inputs = CallInputs(
            [model], arguments, trainee.callbacks(), replicas=replicas, sketch=sketch, rates=rates
        )
        described = CallDescription(_identity_of(model, call), arguments.get("epochs", 1), inputs)
        self._state = TrainingState(setting, trainee) if result is None else result.state
        self.checkpointer = Checkpointer(options, setting, self._state, described, fit, result)
        self._setting, self._call, self._fit = setting, call, fit
        self._steps_at_end = 0
        self._has_restored = False
        self.checkpointer.load()

    def saves(self, optimizer: Any, trained: Sequence[Any]) -> bool:
        """Returns whether checkpoints contain an optimizer and the variables that it trains."""
        known = variables.optimizers_of(self.model).values()
        is_known = any(
            optimizer in (each, getattr(each, "inner_optimizer", None)) for each in known
        )
        own = {id(variable.value) for variable in self.model.variables}
        saved = own | set(map(id, self._state.outside_variables.values()))
        values = {id(v.value if isinstance(v, keras.Variable) else v) for v in trained}
        if is_known and values <= own:
            return True
        has_slots = optimizer.built and all(id(v.value) in saved for v in optimizer.variables)
        return values <= saved and (has_slots or optimizer is self.model.optimizer)

    def stored_order(self) -> StoredOrder:
        assert self._call is not None
        return self.checkpointer.stored_order(_settings_of(self._call))

    def prepare(self, params: Mapping[str, Any]) -> None:
        """Handles `on_train_begin` at the place of `BackupAndRestore` among the callbacks.

        The driver calls `restore` only after the script's callbacks, which thus begin with the same
        values in every start. If their attributes are unknown, they may need the restored model.
        """
        self.set_params(params)
        if not self.model.built:
            raise ValueError(
                "`BackupAndRestore` needs a model whose variables exist. Received: "
                f"{self.model.name!r}, which is not built. Give it a `keras.Input`, or call it on "
                "a batch before `fit`."
            )
        if self._fit is None or self.checkpointer.lacks_script_state:
            self.restore()

    def restore(self) -> None:
        """Restores the variables, and tells Keras the first epoch. Later calls do nothing."""
        if self._has_restored:
            return
        self._has_restored, model, call = True, self.model, self._call
        if call is None:
            self._state.begin()
        data = self._describe_input(self.params.get("steps"))
        restored = self.checkpointer.restore(self._epochs, data)
        # Keras would otherwise keep the epoch of an earlier `fit`.
        epoch_iterators.set_initial_epoch(model, restored and restored.epoch or None)
        if restored is None:
            return
        first_epoch = data.first_epoch if restored.first_epoch is None else restored.first_epoch
        if call is not None and call.can_seek:
            call.first_epoch = first_epoch
        worker = self._setting.worker
        if restored.epoch < self._epochs and (worker is None or worker.is_chief):
            if doubt := self._why_inexact(restored):
                say(doubt)
            if worker is not None and self._setting.has_learners:
                say(_LEARNERS_RESTART if worker.is_synchronous else _WORKERS_RESTART)
            if restored.epoch > first_epoch:
                self._warn_of_unsaved_callbacks(restored)

    def _describe_input(self, steps: int | None) -> TrainingInput:
        call, settings = self._call, {input_settings.STEPS: steps}
        if call is None:
            return TrainingInput(settings)
        return TrainingInput(
            settings=_settings_of(call) | settings,
            first_epoch=call.first_epoch,
            order=call.order if self._setting.is_data_parallel else None,
        )

    def _warn_of_unsaved_callbacks(self, restored: Checkpoint) -> None:
        """Names the callbacks that may keep their state where the checkpoint has not looked."""
        callbacks = each_callback(self._call and self._call.arguments.get("callbacks"))
        may_have_state = (
            log_replay.handles_epochs if restored.has_script_state else log_replay.has_hooks
        )
        stored = {
            name for (name, _), change in restored.script.get("attributes", {}).items() if change
        }
        if names := {type(c).__name__ for c in callbacks if may_have_state(c)} - stored:
            say(
                f"these callbacks see only the remaining epochs: {', '.join(sorted(names))}. That "
                "is harmless unless one needs the earlier epochs; if so, give it "
                "`get_backup_state` and `set_backup_state`"
            )

    def _why_inexact(self, restored: Checkpoint) -> str:
        call, worker, step = self._call, self._setting.worker, restored.step
        if call is None or worker is None or not call.can_seek:
            return bool(step) * (
                f"the resumed epoch restarts from its first batch, so {step} steps are repeated. "
                "Resuming within an epoch requires `SyncReplicasStrategy` and an input that `fit` "
                "distributes itself"
            )
        assert call.order is not None and call.order.start is not None
        is_within_pass = bool(call.order.start[1] or call.arguments.get("steps_per_epoch"))
        is_own = call.order.reads_own_data or (call.has_own_batches and is_within_pass)
        if isinstance(call.data, types.GeneratorType):
            why = "the input is a generator, which may yield different batches after a restart"
        elif is_own and restored.num_workers != worker.role.num_workers:
            why = "each worker reads its own data, and the number of workers has changed"
        elif is_own and call.has_own_batches and input_settings.SOURCES not in restored.settings:
            why = "the backup does not record its sources, which may have been divided differently"
        elif not call.order.is_reproducible:
            why = "a `shuffle` with `reshuffle_each_iteration=False` has no seed"
        elif call.order.selecting_variables and is_within_pass and self._may_change_within_pass:
            why = "a variable selects the examples, and may have changed within the pass"
        elif call.order.has_other_seeds and is_within_pass:
            why = "a shuffle has a new seed, as in `image_dataset_from_directory` without `seed`"
        else:
            return ""
        return (
            f"the resumed position in the input may not be exact, because {why}. The completed "
            "number of batches is skipped, but some examples may be repeated or left out"
        )

    @property
    def _may_change_within_pass(self) -> bool:
        """Whether a variable can change while tf.data, which reads ahead, is reading a pass."""
        assert self._call is not None and self._call.order is not None
        of_steps = {id(variable.value) for variable in self._state.trainee.existing_variables()}
        of_steps.update(map(id, self._state.outside_variables.values()))
        return (
            bool(self._call.arguments.get("steps_per_epoch"))
            or self._state.attributes.writes_in_steps
            or not of_steps.isdisjoint(map(id, self._call.order.selecting_variables))
        )

    @property
    def _epochs(self) -> int:
        return int(self.params.get("epochs", sys.maxsize))

    def on_train_begin(self, logs: dict | None = None) -> None:
        self.checkpointer.begin()

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        call = self._call
        step = 0 if self._fit is None else self._fit.start.steps_done(epoch)
        if call is not None and step:
            epoch_iterators.start_at_step(call.epoch_iterator, step)
        self.checkpointer.begin_epoch(epoch, step)

    def on_train_batch_begin(self, batch: int, logs: dict | None = None) -> None:
        self._state.attributes.model.before_step(self.model)
        # Versions of Keras differ in which step of an execution they report at its end.
        steps = batch + int(self.model.steps_per_execution)
        # Keras completes the last execution if the input continues into the next epoch.
        continues = self._call is not None and self._call.arguments.get("steps_per_epoch")
        # The workers' own parts of a dataset may need more steps than Keras has announced.
        continues = continues or (
            self._call and self._call.has_own_batches and not self._call.turns
        )
        self._steps_at_end = steps if continues else min(steps, self.params.get("steps") or steps)
        self.checkpointer.begin_step(batch, self._steps_at_end)

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        data = None if self._call is None else self._call.py_dataset
        if data is not None and self._steps_at_end == data.total_batches:
            data.record_end_of_pass()
        self.checkpointer.after_step(self._steps_at_end, logs, self.model.stop_training)

    def after_last_step(self, read_logs: Callable[[Any], Any], logs: Any) -> Any:
        """Returns the epoch's training logs, which `read_logs` derives from the last step."""
        stored = self.checkpointer.finish_without_steps()
        found = read_logs(logs if stored is None else stored)
        if not self.model.stop_training:
            self.checkpointer.after_last_step(found)
        return found

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        is_final = epoch + 1 >= self._epochs or self.model.stop_training
        callbacks = each_callback(self._call and self._call.arguments.get("callbacks"))
        stoppers = (c for c in callbacks if isinstance(c, keras.callbacks.EarlyStopping))
        has_converged = is_final and any(stopper.stopped_epoch for stopper in stoppers)
        self.checkpointer.after_epoch(is_final, self._epochs, has_converged)

    def on_train_end(self, logs: dict | None = None) -> None:
        epoch_iterators.set_initial_epoch(self.model, None)
        if self._fit is None:
            # Otherwise the driver does this, once the result is complete.
            self.checkpointer.finish()


def _identity_of(model: keras.Model, call: KerasCall | None) -> CallIdentity:
    arguments = {} if call is None else call.arguments
    inputs = ("x", "y", "sample_weight", "batch_size", "steps_per_epoch", "validation_split")
    progress = [
        arguments.get("initial_epoch"),
        [int(optimizer.iterations) for optimizer in variables.optimizers_of(model).values()],
        variables.read(variables.learning_rates(model)),
    ]
    data = [*map(arguments.get, inputs), str(arguments.get("class_weight"))]
    return call_identity.identify(_describe(model), data, arguments.get("epochs"), progress)


def _describe(model: keras.Model) -> str:
    """Describes a model as it was at its optimizer's first `fit`.

    Training builds layers and changes learning rates, and a retry must still find its checkpoint.
    """
    key = model.optimizer or model
    if key not in _descriptions:
        shapes = [(tuple(weight.shape), weight.trainable) for weight in model.weights]
        _descriptions[key] = str((training_settings.settings_of(model), shapes))
    return _descriptions[key]


def _settings_of(call: KerasCall) -> dict[str, int | None]:
    batch_size, batches = call.batch_size, None
    if isinstance(call.data, tf.data.Dataset):
        batch_size, batches = (
            input_adapter.static_batch_size(call.data),
            int(call.data.cardinality()),
        )
    steps = call.arguments.get("steps_per_epoch")
    if isinstance(call.data, keras.utils.PyDataset):
        steps = steps or call.data.num_batches
    return {
        input_settings.BATCH_SIZE: batch_size,
        "number of examples": call.examples,
        input_settings.BATCHES: batches if batches is not None and batches >= 0 else None,
        input_settings.EXECUTION: int(call.model.steps_per_execution),
        input_settings.STEPS: steps,
        input_settings.SOURCES: call.outline.size or None,
    }
