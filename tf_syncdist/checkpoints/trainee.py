"""The descriptions of a training that `fit` and `ResumableLoop` pass to a `Checkpointer`."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import tensorflow as tf

from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.job_backups import JobBackups
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.worker.fit_lifecycle import ResultOwner
from tf_syncdist.worker.worker import Worker


class Trainee(Protocol):
    """The interface through which a `Checkpointer` accesses the model and its optimizers."""

    def variables(self, optimizers: Mapping[str, Sequence[int]]) -> list[Any]:
        """Returns the variables to checkpoint, first building any additional `optimizers`."""

    def existing_variables(self) -> list[Any]:
        """Returns those of the variables to checkpoint that exist, without building anything."""

    def roots(self) -> list[Any]:
        """Returns the objects whose code the step executes."""

    def further_optimizers(self) -> dict[str, list[int]]:
        """Returns the indices of the variables that each additional optimizer trains."""

    def optimized_variables(self) -> list[Any]:
        """Returns the variables of the optimizers, and those that they train."""

    def metric_variables(self) -> list[Any]: ...

    def recurrent_states(self) -> list[tf.Variable]: ...

    def learning_rates(self) -> list[tf.Variable]: ...

    def gradient_scale(self) -> int:
        """Returns the factor by which the all-reduce divides accumulated gradients."""

    def callbacks(self) -> list[Any]: ...


class SavedResult(ResultOwner, Protocol):
    """What a `Checkpointer` needs of a `TrainingResult`."""

    backup: tuple[int, int] | None
    earlier_backups: list[tuple[str, Any]]
    is_training: bool

    def pass_on(self, backups: JobBackups) -> None:
        """Makes state transfers carry the name of the newest checkpoint."""

    def read_logs(self) -> dict[str, Any]: ...

    def resume_logs(self, checkpoint: Checkpoint) -> None: ...

    def read_saves(self) -> dict[str, tuple | None]: ...

    def resume_saves(self, saves: Mapping[str, tuple | None]) -> None: ...


@dataclasses.dataclass(frozen=True)
class Setting:
    """How a strategy trains.

    Attributes:
        worker: This worker; `None` under a strategy of another package, or under none.
        is_data_parallel: Whether all workers hold one model, so that an exact resume is possible.
        needs_all: Whether every step waits for all workers.
        is_elastic: Whether the workers that are present share each batch.
        writes: Without a `worker`, whether this process reads and writes the files.
        has_error_feedback: Whether workers hold parts of earlier gradients, which are not saved.
        count_steps: Returns how many steps this process has taken as a single worker.
        has_learners: Whether several models are trained, of which only the average is saved.
    """

    worker: Worker | None = None
    is_data_parallel: bool = False
    needs_all: bool = False
    is_elastic: bool = False
    writes: bool = True
    has_error_feedback: bool = False
    count_steps: Callable[[], int] = int
    has_learners: bool = False

    @property
    def needs_every_share(self) -> bool:
        """Whether a step that lacks a worker differs from the step of an undisturbed job."""
        return self.needs_all and not self.is_elastic


@dataclasses.dataclass(frozen=True)
class TrainingInput:
    """The facts about the input that give a checkpoint's epoch and step their meaning.

    Attributes:
        settings: The batch size and similar numbers, by the name that messages use.
        first_epoch: The epoch in which training starts if there is no checkpoint.
        order: The order of the input, if it can be reproduced.
    """

    settings: dict[str, int | None] = dataclasses.field(default_factory=dict)
    first_epoch: int = 0
    order: InputOrder | None = None
