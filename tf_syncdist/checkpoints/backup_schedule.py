"""Decides when a checkpoint is due, and whether it may replace the last one. No I/O.

SIGTERM reaches the workers of a job at different times, so the last ones continue without the
examples of the first. Two rules keep such steps out of the checkpoints. A signaled worker leaves
only where the others learn of it (`may_leave`, `complete_epoch`). The others then keep the
checkpoint of the whole job until it is clear that they are not being terminated too (`admit`).
"""

import dataclasses
import math
import os
from collections.abc import Collection, Mapping

# Kubernetes and Slurm send SIGKILL 30 s after SIGTERM by default.
GRACE_SECONDS = 25.0
# A single long pass has no end of an epoch at which to save.
SAVE_SECONDS = 600.0

# The signals that end a job reach its machines within this time.
SIGNAL_SKEW_SECONDS = 10.0


@dataclasses.dataclass(frozen=True)
class BackupOptions:
    """The validated arguments of `BackupAndRestore` and `ResumableLoop`."""

    directory: str | os.PathLike
    save_freq: str | int
    keep: int
    delete_checkpoint: bool
    save_seconds: float | None
    grace_seconds: float

    def __post_init__(self) -> None:
        if not os.fspath(self.directory):
            self._reject("directory", "the path of a directory")
        if self.save_freq != "epoch" and not _is_count(self.save_freq):
            self._reject("save_freq", '"epoch" or a number of steps, at least 1')
        if not _is_count(self.keep):
            self._reject("keep", "an integer of at least 1")
        if self.save_seconds is not None and not (
            _is_time(self.save_seconds) and self.save_seconds
        ):
            self._reject("save_seconds", "`None` or a positive number")
        if not _is_time(self.grace_seconds):
            self._reject("grace_seconds", "a finite number of at least 0")

    def _reject(self, name: str, rule: str) -> None:
        raise ValueError(f"`{name}` must be {rule}. Received: {name}={getattr(self, name)!r}.")


def _is_count(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 1


def _is_time(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < math.inf


class BackupSchedule:
    """The schedule of one training.

    Args:
        options: The intervals.
        needs_all: Whether a step lacks examples if a worker is missing.
    """

    def __init__(self, options: BackupOptions, needs_all: bool) -> None:
        self._options = options
        self._needs_all = needs_all
        self._saved_at = -math.inf
        self._workers: frozenset[int] = frozenset()
        self._may_be_ending = False

    def begin(self, now: float, workers: Collection[int]) -> None:
        """Records the start of training, which a restarted job reaches without a new checkpoint."""
        self._saved_at, self._workers = now, frozenset(workers)

    def is_due_by_steps(self, previous: int, step: int) -> bool:
        """Returns whether a multiple of `save_freq` lies between two steps of an epoch."""
        interval = self._options.save_freq
        return isinstance(interval, int) and step // interval > previous // interval

    def is_due_by_time(self, now: float) -> bool:
        interval = self._options.save_seconds
        return interval is not None and now - self._saved_at >= interval

    def may_leave(self, is_for_signal: bool, is_final: bool) -> bool:
        """Returns whether a signaled worker may exit after a checkpoint.

        If its signal came too late to be announced there, the others would mistake its exit for a
        crash. It takes another step instead, and then requests a checkpoint.

        Args:
            is_for_signal: See `admit`.
            is_final: Whether no step follows.
        """
        return is_for_signal or is_final or not self._needs_all

    def admit(
        self,
        now: float,
        workers: Collection[int],
        is_for_signal: bool = False,
        signaled_at: float | None = None,
    ) -> bool:
        """Returns whether a checkpoint may replace the last one, and records it if so.

        After a crash, the survivors' progress is saved at once.

        Args:
            now: The time.
            workers: The workers whose state is in the checkpoint.
            is_for_signal: Whether all of them know that some worker is leaving after SIGTERM.
            signaled_at: When this worker received SIGTERM, if it has.
        """
        self._may_be_ending |= is_for_signal or signaled_at is not None
        # A slow step or write may delay a checkpoint until long after the signal.
        seconds = (now if signaled_at is None else signaled_at) - self._saved_at
        has_shrunk = self._needs_all and not self._workers <= set(workers)
        if has_shrunk and self._may_be_ending and seconds < SIGNAL_SKEW_SECONDS:
            return False
        self._saved_at, self._workers = now, frozenset(workers)
        self._may_be_ending = is_for_signal
        return True


def complete_epoch[State](
    at_last_step: Mapping[int, State], at_end: Mapping[int, State]
) -> tuple[dict[int, State], bool]:
    """Returns each worker's state for an epoch's checkpoint, and whether any worker has left.

    Between the last step and the epoch's end, a signaled worker leaves without announcing it. It
    has taken part in every step, so the checkpoint is still one of the whole job.
    """
    states = {**at_last_step, **at_end}
    return dict(sorted(states.items())), len(states) > len(at_end)
