"""Adds what is specific to Keras' `fit` to a `TrainingResult`."""

import types

from tf_syncdist.errors import ResultUnavailableError
from tf_syncdist.training.checkpoints.checkpointer import Setting
from tf_syncdist.training.data.py_datasets import OrderedPyDataset
from tf_syncdist.training.job.fit_lifecycle import FitResult
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.keras_hooks.resumable_fit import TrainedModel
from tf_syncdist.training.keras_hooks.shared_files import file_identity
from tf_syncdist.training.results.training_result import TrainingResult


class KerasResult(TrainingResult):
    """Also covers `stop_training`, the epoch hooks of a `PyDataset`, and the callbacks' files.

    Attributes:
        end_epoch: The epoch after the last one that has begun.
        is_from_peer: Whether the result to restore is a peer's, rather than a checkpoint's.
    """

    def __init__(self, setting: Setting, call: KerasCall) -> None:
        super().__init__(setting, TrainedModel(call.model, call))
        self.end_epoch, self.is_from_peer = call.first_epoch, True
        self._call = call

    def capture(self) -> FitResult:
        return super().capture() | {
            "stopped": bool(vars(self._call.model).get("stop_training")),
            "end_epoch": self.end_epoch,
            "python_states": {} if self.order is None else self.order.python_states(),
            "earlier_files": self.callbacks.saves.read_earlier_files(),
            "files": [file_identity(path) for path in self.callbacks.saves.paths],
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
        else:
            self.callbacks.saves.restore_earlier_files(result["earlier_files"])
            self.callbacks.saves.write_for_replay(
                lambda path: not self.is_from_peer or file_identity(path) in result["files"]
            )

    def _skip_input(self, epochs: range) -> None:
        data = self._call.arguments.get("x")
        if isinstance(data, OrderedPyDataset):
            data.replay_epochs(epochs, self._call.arguments.get("steps_per_epoch"))
        elif isinstance(data, types.GeneratorType):
            say(
                "the restored `fit` does not advance its generator. That is harmless unless the "
                "script reads this generator again; if it does, create a new one for each `fit`"
            )

    def separate_from_other_writers(self) -> None:
        """Undoes the effects of a second writer of the callbacks' files; see `Fit.is_staggered`."""
        self.callbacks.saves.write_private_copies()
        if self._worker.role.task_index == 0:
            self.callbacks.remove_duplicate_rows()

    # `shared_files.CallbackOutput`.

    def silence(self, callbacks: list) -> None:
        self.callbacks.saves.silenced = callbacks

    def write_for_chief(self, chief: int) -> None:
        if self.has_missed_epochs:
            return
        # Each worker may load the file on its next line, and replaces it atomically.
        self.callbacks.saves.write_due(replaces_chief=True)
        if self._worker.role.task_index == min({*self._worker.epochs.present} - {chief}, default=0):
            self.callbacks.complete_logs(replaces_chief=True)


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
