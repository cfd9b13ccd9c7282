"""Adds what is specific to Keras' `fit` to a `TrainingResult`."""

import sys
import types
from collections.abc import Callable

from tf_syncdist.checkpoints.fit_results import private_copies
from tf_syncdist.checkpoints.fit_results.training_result import TrainingResult
from tf_syncdist.checkpoints.trainee import Setting
from tf_syncdist.cluster import departures
from tf_syncdist.errors import ResultUnavailableError
from tf_syncdist.keras_hooks.csv_files import CsvFiles
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.resumable_fit import TrainedModel
from tf_syncdist.keras_hooks.shared_files import SharedFiles
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.fit_lifecycle import Fit, FitResult
from tf_syncdist.worker.membership import say


class KerasResult(TrainingResult):
    """Also covers `stop_training`, the epoch hooks of a `PyDataset`, and the callbacks' files.

    Attributes:
        end_epoch: The epoch after the last one that has begun.
    """

    def __init__(self, setting: Setting, call: KerasCall, files: SharedFiles | None) -> None:
        super().__init__(setting, TrainedModel(call.model, call))
        self.end_epoch = call.first_epoch
        self._call, self._files = call, files
        self._has_restored_files = False
        self._csv = CsvFiles(self._trainee.callbacks(), self.callbacks)
        self.callbacks.complete_logs = self._csv.complete

    def capture(self) -> FitResult:
        files = [] if self._files is None else self._files.known(self._trainee.callbacks())
        return super().capture() | {
            "stopped": bool(vars(self._call.model).get("stop_training")),
            "end_epoch": self.end_epoch,
            "python_states": {} if self.order is None else self.order.python_states(),
            "files": files,
        }

    def restore(self, result: FitResult) -> None:
        if not self.is_training and self.end_epoch < result["end_epoch"]:
            if self.order is not None:
                self.order.replay_python_states(result["python_states"])
            self._skip_input(range(self._call.first_epoch, result["end_epoch"]))
        super().restore(result)
        self.end_epoch = result["end_epoch"]
        vars(self._call.model)["stop_training"] = result["stopped"]
        if self.is_training:
            self.callbacks.saves.write_due()
            self._csv.complete(sys.maxsize)
        else:
            self._restore_files(result)

    def _restore_files(self, result: FitResult) -> None:
        """Writes the `ModelCheckpoint` files of a call that this process has not trained."""
        if self._has_restored_files:
            return
        saves, self._has_restored_files = self.callbacks.saves, True
        is_behind = self.is_from_peer and self._worker.role.task_index != 0
        if is_behind and self._files is not None:
            self._files.share_as_in(result["files"], self._trainee.callbacks(), self)
        saves.write_restored(result.get("spares_files", False))
        self._csv.restore()
        if is_behind:
            saves.write_private_copies(saves.paths)

    def _skip_input(self, epochs: range) -> None:
        self._call.replay_validations(epochs)
        if (data := self._call.py_dataset) is not None:
            data.replay_epochs(epochs, self._call.steps_in_epoch)
        elif isinstance(self._call.arguments.get("x"), types.GeneratorType):
            say(
                "the restored `fit` does not advance its generator. That is harmless unless the "
                "script reads this generator again; if it does, create a new one for each `fit`"
            )

    def finish_files(self, fit: Fit) -> None:
        """Lets the script load this call's files, even if another worker is at another call."""
        saves, session = self.callbacks.saves, self._worker.session
        index = self._worker.role.task_index
        if fit.is_staggered and self.is_training:
            # Worker 0 and its stand-in may both have written some rows.
            self._csv.complete(sys.maxsize)
        if index == 0:
            if session.chief != 0:
                saves.write_private_copies(saves.paths, lambda: session.chief != 0)
        elif fit.is_staggered or fit.start.is_late:
            saves.write_private_copies(saves.paths)
            self._warn_of_other_readers()
        elif departures.job_has_restarts() is not False or session.config.elastic:
            # If worker 0 is restarted, it writes the files of the earlier calls again.
            saves.write_private_copies(saves.reused_paths, _has_lost_worker_0(session))
        if session.chief == index != 0:
            private_copies.publish(is_final=False)

    def _warn_of_other_readers(self) -> None:
        for path in self.callbacks.saves.reused_paths:
            self._worker.say_once(
                f"several `fit` calls write {path!r}, and worker {self._worker.role.task_index} is "
                "out of step with worker 0. That is harmless if this worker uses the file only "
                "through `load_weights` or `load_model`, or under `if strategy.is_chief`. Other "
                "readers may get another call's model; if there are any, give each call its own "
                "file name",
                is_common=False,
            )

    # `shared_files.CallbackOutput`.

    def share(self, silenced: list, reused: list) -> None:
        self.callbacks.saves.silenced, self.callbacks.saves.reused = silenced, reused

    def write_for_chief(self, chief: int) -> None:
        if self.has_missed_epochs:
            return
        # Each worker may load the file on its next line, and replaces it atomically.
        self.callbacks.saves.write_due(replaces_chief=True)
        if self._worker.role.task_index == min({*self._worker.epochs.present} - {chief}, default=0):
            self._csv.complete(sys.maxsize, replaces_chief=True)


def _has_lost_worker_0(session: Session) -> Callable[[], bool]:
    """Returns a function that tells whether worker 0's present process has left the job."""
    process = session.job_state.process_of(0)
    return lambda: session.job_state.process_of(0) != process


class LegacyResult:
    """The result of a `fit` of `tf_keras`: the weights, the optimizer's state and the history."""

    has_missed_epochs = False

    def __init__(self, call: KerasCall) -> None:
        self._model = call.model

    def capture(self) -> FitResult:
        model = self._model
        return {
            "weights": model.get_weights(),
            "optimizer": [variable.numpy() for variable in model.optimizer.variables()],
            "history": (model.history.epoch, model.history.history),
        }

    def restore(self, result: FitResult) -> None:
        model, optimizer = self._model, self._model.optimizer
        if model.built and hasattr(optimizer, "build"):
            with model.distribute_strategy.scope():
                optimizer.build(model.trainable_variables)
        if not model.built or len(optimizer.variables()) != len(result["optimizer"]):
            raise ResultUnavailableError(
                "The result of a legacy Keras `fit` cannot be restored, because the model or its "
                "optimizer creates variables in the first step. Restart the whole job, or give the "
                "model an `Input` and an optimizer that is not from `optimizers.legacy`."
            )
        model.set_weights(result["weights"])
        for variable, value in zip(optimizer.variables(), result["optimizer"], strict=True):
            variable.assign(value)
        model.history.epoch, model.history.history = result["history"]
