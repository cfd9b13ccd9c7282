"""Warns if a straggler's examples are left out, and no other worker will get them."""

from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import Trait, Traits
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.worker.worker import Worker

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
            worker = self._worker
            text = warning(worker.role.task_index, self.why_fixed, worker.traits)
            worker.controller.say_once(text, is_common=False)
        if self._rounds == _ROUNDS:
            self._rounds = self._missed = 0


def warning(worker: int, why_fixed: str, job: Traits) -> str:
    change = advise(Problem.SLOW_HOST, job)
    remedy = f"Use {change}" if change else f"Remove {Trait.CUTOFF.value}"
    return (
        f"worker {worker} is too late for most steps, and no other worker gets its examples, "
        f"because {why_fixed}. The model may never be trained on them. {remedy}; see "
        '"Dropped examples" in docs/cutoffs.md'
    )
