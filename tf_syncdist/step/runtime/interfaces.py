"""What the step controller needs to know of a traced step and of the worker's variables.

`step/` implements both with TensorFlow, and the simulator implements them without it.
"""

import enum
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

import numpy as np

from tf_syncdist.balancing.proportions import Shares
from tf_syncdist.propagation.variable_matching import Spec
from tf_syncdist.step.runtime.totals import Column as Column
from tf_syncdist.step.runtime.totals import Layout, Total


class Snapshot(Protocol):
    """The values of some variables at the start of a step."""

    def restore(self) -> None: ...

    def restore_all_but_sums(self, keeps_statistics: bool = False) -> None:
        """Keeps what the passes of a step add up, such as metrics and accumulated gradients."""

    def as_first_read(self, is_replaced: Callable[[], bool]) -> AbstractContextManager:
        """Returns a context that undoes what the script has assigned since the snapshot.

        Args:
            is_replaced: Returns on exit whether a peer's state has replaced the variables.
        """

    def was_assigned(self, accumulation: Accumulation) -> bool:
        """Returns whether the script has replaced an optimizer's state since the snapshot."""


class Accumulation(Protocol):
    """An optimizer that accumulates the gradients of `period` steps."""

    @property
    def period(self) -> int: ...

    def position(self) -> int:
        """Returns how many steps of the next update it has counted."""

    def move_to(self, position: int) -> None: ...

    def clear(self) -> None:
        """Drops the accumulated gradients."""


class Parts(enum.Enum):
    """Whether a collective between two steps has had all parts of the accumulated gradients."""

    COMPLETE = enum.auto()
    RECOMPUTED = enum.auto()  # Other workers have them now, so the collective must be repeated.
    LOST = enum.auto()


class Undoable(Protocol):
    """The variables that a step writes."""

    @property
    def accumulations(self) -> Sequence[Accumulation]: ...

    @property
    def recurrent_states(self) -> Sequence[Any]:
        """The variables in which stateful recurrent layers carry their sequences on."""

    def is_reset(self, state: Any) -> bool:
        """Returns whether one of those is at the start of its sequences."""

    def snapshot(self) -> Snapshot:
        """Covers all that the step may write before its last all-reduce, except accumulators."""

    def snapshot_of_all(self) -> Snapshot:
        """Covers all of them, and takes no memory on a GPU."""


class Carried(Protocol):
    """The metrics and summed weights of a step, whose increments travel with its gradients.

    Attributes:
        variables: Those variables.
        layout: Arranges the increments in one array.
        all_reduce: The number of the all-reduce that carries that array. The graph completes its
            writes before that one. `None` if the array needs an all-reduce of its own at the end.
    """

    variables: Sequence[Any]
    layout: Layout
    all_reduce: int | None

    def totals(self) -> Sequence[Total]:
        """Returns the record of each variable. A variable that has none gets a new one."""

    def known_totals(self) -> Sequence[Total | None]:
        """Returns the records that exist. The script's assignment to a variable removes its one."""

    def read(self) -> list[np.ndarray]:
        """Returns this worker's own value of each variable."""

    def write(self, values: Sequence[np.ndarray]) -> None: ...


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
    is_undivided: bool
    carried: Carried | None

    @property
    def variables_to_undo(self) -> Undoable: ...

    @property
    def allows_passes(self) -> bool:
        """Whether its all-reduces are sums over examples that only the optimizer uses."""

    @property
    def may_give_zeros(self) -> bool:
        """Whether a worker without examples may contribute zeros instead of computing."""

    def name_of(self, all_reduce: int, tensor: int) -> str:
        """Returns the name of the variable that a tensor of an exchange belongs to, if known."""


class Batch(Protocol):
    """A global batch of which this worker can compute any part; see `repeats.py`."""

    @property
    def usual_shares(self) -> Shares:
        """The shares that the user has chosen the batch size for."""

    @property
    def size(self) -> int:
        """Its number of examples."""

    def compute(self, shares: Shares, owner: int | None) -> Any:
        """Calls the step's graph with one worker's part, or with no examples; returns the logs."""

    def in_own_context(self, work: Callable[[], Any]) -> None:
        """Calls `work` as if from the batch's `fit`, whatever the caller is in the middle of."""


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

    def read_before(self, snapshot: Any) -> list[np.ndarray]:
        """Like `read`, for the start of a step that is waiting in an all-reduce."""

    def fingerprints(self, leave_out: set[int]) -> list[tuple[tuple[str, int], int]]:
        """Returns the key and hash of each synchronized variable whose `id` is not left out."""

    def assign(self, values: Sequence[np.ndarray | None]) -> None:
        """Overwrites the synchronized variables, skipping `None` values."""
