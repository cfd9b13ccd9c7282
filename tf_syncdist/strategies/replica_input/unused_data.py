"""Warns if a straggler's examples are left out, and no other worker will get them."""

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.job.worker import Worker

# The warning needs a worker to have missed most of this many consecutive rounds.
_ROUNDS = 16


class UnusedData:
    """Counts this worker's dropped gradients while its input cannot rotate.

    Attributes:
        why_fixed: Why the current input always gives a worker the same examples, or "".
    """

    def __init__(self, worker: Worker) -> None:
        self.why_fixed = ""
        self._worker = worker
        self._rounds = self._missed = 0

    def after_round(self, outcome: int) -> None:
        if not self.why_fixed:
            return
        self._rounds += 1
        self._missed += outcome != pb.CONTRIBUTED
        if 2 * self._missed > _ROUNDS:
            self._worker.controller.say_once(
                f"worker {self._worker.role.task_index} is too late for most steps, and no other "
                f"worker gets its examples, because {self.why_fixed}. The model may never be "
                "trained on them. Remove `backup_workers` and `cutoff`, or let the strategy divide "
                'the batches; see "Dropped examples" in docs/cutoffs.md',
                is_common=False,
            )
        if self._rounds == _ROUNDS:
            self._rounds = self._missed = 0
