"""The interfaces through which a `SaveMachine` observes and affects its job."""

import enum
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from tf_syncdist.checkpoints.backup_roster import SavePlan
from tf_syncdist.checkpoints.checkpoint import Checkpoint

Logs = Mapping[str, Any] | None


class SavePoint(enum.Enum):
    """Where in an epoch a checkpoint is taken. The values identify its collectives."""

    STEP = "step"
    LAST_STEP = "last step"
    CALLBACKS = "callbacks"
    EPOCH = "epoch"


class SnapshotRequest(NamedTuple):
    """Describes the checkpoint to take.

    Attributes:
        point: Where it is taken.
        epoch: The epoch in which training would resume.
        step: How many steps of that epoch are complete.
        logs: The logs of the last step.
        is_signaled: Whether this worker announces that it has received SIGTERM.
        is_final: Whether it is the last checkpoint of the training.
        is_in_step: See `Checkpoint`.
    """

    point: SavePoint
    epoch: int
    step: int
    logs: Logs
    is_signaled: bool
    is_final: bool
    is_in_step: bool = False


class Taken(NamedTuple):
    """A checkpoint that has been taken, but not yet written.

    Attributes:
        checkpoint: Its contents; `None` if this worker is not one of its writers.
        plan: Its name and writers; `None` if this worker leaves all checkpoints to the chief.
        local: The own state of each worker that has taken part.
        spare: After an epoch's last step, the contents on any worker, in case the writers are lost.
    """

    checkpoint: Checkpoint | None
    plan: SavePlan | None
    local: Mapping[int, Any]
    spare: Checkpoint | None = None


class _Role(Protocol):
    @property
    def is_chief(self) -> bool: ...

    @property
    def is_catching_up(self) -> bool: ...

    def has_common_weights(self, epoch: int) -> bool: ...


class _Snapshots(Protocol):
    def meet(self, point: SavePoint, epoch: int) -> Any: ...

    def take(self, team: Any, request: SnapshotRequest) -> Taken: ...

    def take_alone(self, request: SnapshotRequest) -> Checkpoint: ...


class _Store(Protocol):
    def write(self, checkpoint: Checkpoint, plan: SavePlan, result: dict | None) -> None: ...

    def write_alone(self, checkpoint: Checkpoint, is_named: bool, has_earlier: bool) -> None: ...

    def wait_before_exit(self, announces: bool) -> None: ...

    def flush(self) -> None: ...

    def detach(self) -> None: ...

    def close(self) -> None: ...


class _Sigterm(Protocol):
    @property
    def is_deferred(self) -> bool: ...

    @property
    def signaled_at(self) -> float | None: ...

    def hold(self, save: Callable[[], None] | None) -> None: ...

    def close(self) -> None: ...


class _Decisions(Protocol):
    def is_checkpoint_due(self, wants: bool, is_urgent: bool) -> bool: ...

    def ignore_past_checkpoints(self) -> None: ...


class SaveEffects(NamedTuple):
    """The surroundings of a `SaveMachine`. The classes that a real job uses document the methods.

    Attributes:
        role: A `Participant`.
        snapshots: A `SnapshotTaker`.
        store: A `CheckpointStore`.
        sigterm: A `GracePeriod`.
        decisions: `LocalDecisions` or `JobDecisions`.
        clock: `time.monotonic`.
    """

    role: _Role
    snapshots: _Snapshots
    store: _Store
    sigterm: _Sigterm
    decisions: _Decisions
    clock: Callable[[], float]
