"""Captures everything that a `fit` has changed, and applies it in a process that did not train."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.fit_results.late_callbacks import LateCallbacks
from tf_syncdist.checkpoints.job_backups import JobBackups
from tf_syncdist.checkpoints.script_backups import script_backups
from tf_syncdist.checkpoints.trainee import Setting, Trainee
from tf_syncdist.checkpoints.training_state import TrainingState
from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.errors import ModelMismatchError, ResultUnavailableError
from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals import variable_adapter, variables
from tf_syncdist.worker.fit_lifecycle import FitResult


class TrainingResult:
    """Implements `ResultOwner` for a `Trainee`. Create it before the input is read.

    Attributes:
        state: What training changes. The caller must call its `begin`.
        callbacks: Passes the state and the output of the callbacks to late workers.
        order: The order of the input, which the caller sets.
        backup: The name of the final checkpoint, if the script must delete that when it ends.
        earlier_backups: Those of the earlier calls, if the result has been restored.
        is_training: False if this process only restores the `fit`.
        is_from_peer: Whether the result to restore is a peer's, rather than a checkpoint's.
    """

    def __init__(self, setting: Setting, trainee: Trainee) -> None:
        assert setting.worker is not None
        self.state = TrainingState(setting, trainee)
        self.callbacks = LateCallbacks(setting.worker, self.state)
        self.order: InputOrder | None = None
        self.backup: tuple[int, int] | None = None
        self.earlier_backups: list[tuple[str, Any]] = []
        self.is_training = self.is_from_peer = True
        self._setting, self._worker, self._trainee = setting, setting.worker, trainee
        self._generators = [(g, stable_hash([g.get_state()])) for g in common_seed.generators]

    @property
    def has_missed_epochs(self) -> bool:
        return self.callbacks.lacks_state

    def pass_on(self, backups: JobBackups) -> None:
        self.callbacks.backups = backups

    def read_logs(self) -> dict[str, Any]:
        return self.callbacks.read_logs()

    def resume_logs(self, checkpoint: Checkpoint) -> None:
        self.callbacks.restore_logs(checkpoint.epoch_logs)
        self.callbacks.complete_logs(checkpoint.epoch)

    def read_saves(self) -> dict[str, tuple | None]:
        return self.callbacks.saves.read()

    def resume_saves(self, saves: Mapping[str, tuple | None]) -> None:
        self.callbacks.saves.resume(saves, self._worker.say_once)

    def capture(self) -> FitResult:
        optimizers = self._trainee.further_optimizers()
        trained = self._trainee.variables(optimizers)
        return {
            "variables": [(v.path, self._value_of(v)) for v in trained],
            "optimizers": optimizers,
            "metrics": [self._total_of(v.value) for v in self._trainee.metric_variables()],
            "callbacks": self.callbacks.read(),
            "shuffles": [] if self.order is None else self.order.progress(),
            "generators": [
                (start, np.array(generator.get_state(), np.uint32))
                for generator, start in self._generators
            ],
            "backup": self.backup,
            "earlier_backups": script_backups.kept,
            "calls": sorted(script_backups.calls),
        }

    def _value_of(self, variable: Any) -> np.ndarray:
        # Under model averaging, `numpy` first updates the central model.
        is_lazy = self._setting.is_data_parallel and not getattr(variable.value, "total", None)
        return variables.read([variable.value])[0] if is_lazy else np.asarray(variable.numpy())

    def _total_of(self, metric: tf.Variable) -> np.ndarray:
        total = self._worker.read_metric(metric, may_all_reduce=False)
        copies = [copy.numpy() for copy in variable_adapter.components(metric)]
        if total is not None:
            return np.stack([total.numpy(), *map(np.zeros_like, copies[1:])])
        return np.stack(copies)

    def restore(self, result: FitResult) -> None:
        trained = self._trainee.variables(result["optimizers"])
        stored = Checkpoint(0, variables=result["variables"])
        # `Resumer` has compared the names in a backup, if they matter.
        if difference := stored.difference_from(trained, ignores_names=not self.is_from_peer):
            raise ModelMismatchError(
                f"The result of `fit` call {self._worker.fit} does not match this model: "
                f"{difference}. A restarted worker must make the same calls as the others."
            )
        self._restore_variables(trained, [value for _, value in result["variables"]])
        for metric, copies in zip(
            self._trainee.metric_variables(), result["metrics"], strict=False
        ):
            metric.value.total = None
            for copy, value in zip(variable_adapter.components(metric.value), copies, strict=False):
                if copy.shape == value.shape:
                    copy.assign(value)
        self._restore_callbacks(result["callbacks"])
        if self.order is not None:
            self.order.skip(result["shuffles"])
        ends = zip(self._generators, result["generators"], strict=False)
        for (generator, own_start), (start, state) in ends:
            # A generator that the script seeds differently on each worker keeps its own sequence.
            if own_start == start:
                generator.set_state(state.tolist())
        self.backup = self.backup or result["backup"]
        self.earlier_backups = result["earlier_backups"]
        script_backups.calls.update(result["calls"])

    def _restore_callbacks(self, received: Mapping[str, Any]) -> None:
        gaps = self.callbacks.restore(received)
        if gaps.variables:
            raise ResultUnavailableError(
                f"The result of `fit` call {self._worker.fit} cannot be restored. Training has "
                f"changed the variable {gaps.variables[0]!r}, which is not part of the model, and "
                "this process cannot identify it. Make it, or its optimizer, an attribute of the "
                "model, or give it a unique name."
            )

    def _restore_variables(self, trained: list[Any], values: list[np.ndarray]) -> None:
        if self._worker.has_rounds:
            self._worker.seeds.fold()
            self._worker.common_state.name_by_path(self._trainee.optimized_variables())
        for variable, value in zip(trained, values, strict=True):
            if variables.is_random_state(variable.value):
                # Each replica has its own seed, and all have drawn equally often.
                for copy in variable_adapter.components(variable.value):
                    copy.assign([copy.numpy()[0], *value[1:]])
            else:
                variable.assign(value)
