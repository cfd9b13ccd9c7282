"""The contents of a checkpoint. Its file is an .npz archive with a JSON index."""

import dataclasses
import io
from collections.abc import Sequence
from typing import IO, Any

import numpy as np

from tf_syncdist.checkpoints import migration, state_tree
from tf_syncdist.propagation.variable_names import unnumbered


@dataclasses.dataclass
class Checkpoint:
    """Everything that is needed to continue training.

    Attributes:
        epoch: The epoch in which training continues.
        step: How many steps of that epoch are complete.
        variables: The path and the value of each variable, as one process would hold it.
        first_epoch: The epoch in which training originally started; `None` if it is unknown.
        settings: The batch size and other numbers on which the meaning of `step` depends.
        order: The state that determines the order of the input; see `InputOrder`.
        python_states: The states of the global random generators between passes over the input.
        optimizers: For a model's further optimizers, the indices of the variables they train.
        rates: The learning rates.
        script: The fields of the `ScriptState`. See also `has_script_state`.
        logs: The logs of the last step.
        metrics: By key, each metric variable combined over all workers, and whether it is a sum.
        num_workers: The size of the job.
        local: By worker and key, the values that differ between workers; see `worker_state.py`.
        owner: The `BackupOwner` that wrote it; `None` if it is unknown.
        script_steps: How many steps a single worker has taken in the whole script.
        earlier: The directory and name of each result of the script's earlier `fit` calls.
        result: The `FitResult`, if training has completed. Callbacks may have changed the variables
            after the last epoch, but a call with more epochs continues from `variables`.
        saves: The last save of each `ModelCheckpoint`.
        is_after_steps: Whether it was taken after the epoch's last batch hook.
        epoch_logs: The logs of the completed epochs, for `CSVLogger`.
        is_in_step: Whether `on_train_batch_begin` had been called for the next step.
    """

    epoch: int
    step: int = 0
    variables: list[tuple[str, Any]] = dataclasses.field(default_factory=list)
    first_epoch: int | None = None
    settings: dict[str, int | None] = dataclasses.field(default_factory=dict)
    order: dict[int, list[int]] = dataclasses.field(default_factory=dict)
    python_states: dict[tuple, list] = dataclasses.field(default_factory=dict)
    optimizers: dict[str, list[int]] = dataclasses.field(default_factory=dict)
    rates: list[np.ndarray] = dataclasses.field(default_factory=list)
    script: dict[str, Any] = dataclasses.field(default_factory=dict)
    logs: dict[str, Any] = dataclasses.field(default_factory=dict)
    metrics: dict[str, tuple[np.ndarray, bool]] = dataclasses.field(default_factory=dict)
    num_workers: int = 1
    local: dict[int, dict[str, np.ndarray]] = dataclasses.field(default_factory=dict)
    owner: tuple | None = None
    script_steps: int = 0
    earlier: list[tuple[str, Any]] = dataclasses.field(default_factory=list)
    result: dict[str, Any] | None = None
    saves: dict[str, tuple | None] = dataclasses.field(default_factory=dict)
    is_after_steps: bool = False
    epoch_logs: dict[str, Any] = dataclasses.field(default_factory=dict)
    is_in_step: bool = False

    @property
    def has_script_state(self) -> bool:
        """Whether the attributes of callbacks and the outside variables are known."""
        return "attributes" in self.script

    def with_result(self, result: dict[str, Any]) -> Checkpoint:
        """Returns a copy with a result, in which unchanged variables take no further space."""
        variables = [
            (path, own if np.array_equal(own, final) else final)
            for (path, final), (_, own) in zip(result["variables"], self.variables, strict=True)
        ]
        return dataclasses.replace(self, result=result | {"variables": variables})

    def is_past(self, epochs: int) -> bool:
        """Returns whether training has gone on beyond a number of epochs."""
        return (self.epoch, self.step) > (epochs, 0)

    @property
    def nbytes(self) -> int:
        """The size of the variables."""
        return sum(value.nbytes for _, value in self.variables)

    def write(self, file: IO[bytes]) -> None:
        state_tree.write(file, {"format": migration.CURRENT_FORMAT, **vars(self)})

    @classmethod
    def from_bytes(cls, data: bytes) -> Checkpoint:
        """Parses a file of any format; raises a `ValueError` if it cannot."""
        try:
            with np.load(io.BytesIO(data), allow_pickle=False) as archive:
                return cls(**migration.read_fields(archive))
        except MemoryError:
            raise
        except Exception as error:
            # Damage can lead to almost any exception in zipfile, NumPy or json.
            raise ValueError(f"{type(error).__name__}: {error}") from error

    def difference_from(self, variables: Sequence[Any], ignores_names: bool = False) -> str:
        """Describes the first Keras variable that does not match the stored one; or returns ""."""
        for (path, value), variable in zip(self.variables, variables, strict=False):
            stored = (path, value.dtype.name, value.shape)
            own = (variable.path, variable.value.dtype.name, tuple(variable.shape))
            if stored[1:] != own[1:] or not (ignores_names or _is_same_path(path, variable.path)):
                return f"this program has the variable {own} where the backup has {stored}"
        if len(variables) != len(self.variables):
            return f"this program has {len(variables)} variables, the backup {len(self.variables)}"
        return ""


def _is_same_path(first: str, second: str) -> bool:
    """Compares variable paths, ignoring the prefix that depends on where an optimizer was built."""
    shorter, longer = sorted((unnumbered(first), unnumbered(second)), key=len)
    return longer == shorter or longer.endswith(f"/{shorter}")
