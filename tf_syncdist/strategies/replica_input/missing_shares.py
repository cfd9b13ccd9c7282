"""Handles the examples of a lost worker, until other workers take them over."""

from collections.abc import Callable, Sequence

from tf_syncdist.balancing.proportions import holders
from tf_syncdist.data.input_plan import ChangeLimit
from tf_syncdist.data.order.input_order import pinned_indices
from tf_syncdist.observability import examples
from tf_syncdist.option_table import Trait
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

# Tells a rejoining worker that the rows have moved. The index holds the `fit` and the epoch.
_ROTATED = Collective("rotated rows", pb.WAIT_FOR_NONE, pinned=64)


class MissingShares:
    """Warns of the missing examples, and makes each epoch of a `fit` miss different ones.

    Args:
        worker: This worker.
        varies: Whether a worker gets other examples in each epoch anyway.
        can_rotate: Whether the workers' rows can otherwise rotate from epoch to epoch.
    """

    def __init__(self, worker: Worker, varies: bool, can_rotate: bool) -> None:
        self._worker, self._varies, self._can_rotate = worker, varies, can_rotate
        self._fit = worker.fit
        self._absent: list[int] = []
        # Separate from `_absent`, because a new chief must report absences that it saw earlier.
        self._reported: list[int] = []

    def end_epoch(self, epoch: int, find_limit: Callable[[], ChangeLimit]) -> None:
        """Warns if the epoch has lacked a worker with a share.

        Args:
            epoch: The epoch.
            find_limit: Returns what would keep automatic shares from changing now.
        """
        worker = self._worker
        count, present = worker.role.num_workers, worker.epochs.present
        has_cutoff, job = not worker.session.config.waits_for_all, worker.session.job_state
        if has_cutoff:
            # A straggler misses the end of an epoch too, but remains a member.
            present = sorted(job.members) if job.job_over is None else ()
        shares = worker.session.worker_shares or (1,) * count
        self._absent = sorted({*holders(shares, count)} - {*present}) if present else []
        if self._rotates:
            worker.session.collectives.barrier(_ROTATED.at(None, self._fit, epoch + 1))
        # A chief that is catching up sees the absences of earlier epochs, including its own.
        is_current = worker.role.task_index not in self._absent and job.job_over is None
        reports = is_current and (worker.is_chief or self._speaks_for_absent_chief(present))
        before, self._reported = self._reported, self._absent if reports else []
        if not self._reported or self._reported == before:
            return
        text = (
            f"{len(self._absent)} of {count} workers are missing or catching up (worker "
            f"{', '.join(map(str, self._absent))}), so this epoch has left out some examples, "
            "which the report counts"
        )
        limit, is_auto = find_limit(), Trait.AUTO_SHARES in worker.traits
        if is_auto and limit.follows_members:
            say(text)
            return
        if is_auto:
            text += f". The shares cannot change, because {limit.why}"
        # A share of more than half covers the middle of the batch in every rotation.
        is_large = 2 * sum(shares[absent] for absent in self._absent) > sum(shares)
        rotates = self._can_rotate and not (is_large and worker.session.worker_shares)
        if not (self._varies or rotates):
            text += ". Each epoch may lack the same examples until those workers return"
        traits = worker.traits | {Trait.FIXED_INPUT} if limit.is_permanent else worker.traits
        say(f"{text}. {examples.remedy(traits, 'absent')}")

    def _speaks_for_absent_chief(self, present: Sequence[int]) -> bool:
        """A chief that is being restarted may keep its role, and could not report its absence."""
        worker, controller = self._worker, self._worker.controller
        if worker.session.chief not in self._absent or worker.role.task_index != min(present):
            return False
        return not (controller.step.is_ahead or controller.replays(controller.run))

    @property
    def _rotates(self) -> bool:
        return bool(self._absent) and self._can_rotate and not self._varies

    def shift(self, epoch: int) -> int:
        """Returns by how many places each worker's part of the batch moves in an epoch."""
        rotates = self._rotates or [epoch] in map(
            list, pinned_indices(self._worker.session, _ROTATED, self._fit)
        )
        return epoch % self._worker.role.num_workers if rotates else 0
