"""What the step controller needs to know of a traced step and of the worker's variables.

`step/` implements both with TensorFlow, and the simulator implements them without it.
"""

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from tf_syncdist.propagation.variable_matching import Spec


class StepRecord(Protocol):
    """A call site of a training step in the user's script; see `TracedStep` for the attributes."""

    outputs: list[np.ndarray] | None
    unlike_replay: str
    synchronized: bool
    used: set[int]
    updates: list[tuple[Any, list[Any]]]
    exchanges: list[tuple[str, ...]]
    scales_loss: bool
    deferral: Any
    local_steps: Any

    @property
    def may_give_zeros(self) -> bool:
        """Whether a worker without examples may contribute zeros instead of computing."""

    def name_of(self, all_reduce: int, tensor: int) -> str:
        """Returns the name of the variable that a tensor of an exchange belongs to, if known."""


class Attempts[Logs](Protocol):
    """The caller's side of `RunController.take_step`."""

    def run(self) -> Logs:
        """Calls the step's graph, with the input that suits this attempt."""

    def can_avoid(self, error: Exception) -> bool:
        """Records why an attempt has failed; returns whether another one could succeed."""

    def after_failure(self, can_retry: bool) -> None:
        """Undoes the failed attempt, or explains why the step fails."""


class ScriptStore(Protocol):
    """The part of the training state that the script's callbacks and outside variables hold."""

    @property
    def is_cheap_to_read(self) -> bool:
        """Whether a copy that no peer may need would hardly slow training down."""

    def read_for_peer(self) -> Any:
        """Returns a copy of it, as a tree of values."""

    def restore_from_peer(self, state: Any) -> None:
        """Adopts the result of a peer's `read_for_peer`."""


class VariableStore(Protocol):
    """A worker's synchronized variables, and the new ones that await their initial broadcast."""

    def unsynchronized(self, traced_step: Any) -> list[Spec]:
        """Marks the variables that a step uses for the first time as new; returns their specs."""

    def read_new(self) -> list[np.ndarray]:
        """Returns the values of the variables that await their initial broadcast."""

    def assign_new(self, values: Sequence[np.ndarray | None]) -> None:
        """Overwrites the variables that await their initial broadcast, skipping `None` values."""

    def rename_new(self, names: Sequence[str]) -> None:
        """Gives the new variables the names that they have on the source of their broadcast."""

    def commit(self) -> None:
        """Marks the new variables as synchronized, after their initial broadcast."""

    def reset(self) -> None:
        """Marks all variables as unsynchronized."""

    def mark_outdated(self) -> None:
        """Records that the job may have trained any existing variable without this worker."""

    def has_outdated(self) -> bool:
        """Returns whether that applies to one of the new variables."""

    def specs(self) -> list[Spec]:
        """Describes the synchronized variables."""

    def record_step(self, traced_step: Any) -> bool:
        """Records a step's variables; returns whether any is new to the current `fit` or loop."""

    def last_sections(self) -> list[int]:
        """Returns the latest section of the script that used each synchronized variable."""

    def read(self) -> list[np.ndarray]:
        """Returns the values of the synchronized variables."""

    def fingerprints(self, leave_out: set[int]) -> list[tuple[tuple[str, int], int]]:
        """Returns the key and hash of each synchronized variable whose `id` is not left out."""

    def assign(self, values: Sequence[np.ndarray | None]) -> None:
        """Overwrites the synchronized variables, skipping `None` values."""
