"""Tells the user which input work all workers repeat, if a `fit` waits for its input."""

from tf_syncdist.data.training_input import ReplicaInput, find_repeated_work
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.observability.reports import notable_input_share
from tf_syncdist.option_table import Traits
from tf_syncdist.worker.worker import Worker

# Within an epoch, the steps must have taken this long, so that a slow start proves nothing.
_MIN_SECONDS = 20.0
_MAX_NAMES = 4


class InputAdvice:
    """Watches the training input of one `fit`, and gives its advice at most once.

    Args:
        worker: This worker.
        call: The `fit`.
        divided: Its input.
    """

    def __init__(self, worker: Worker, call: KerasCall, divided: ReplicaInput) -> None:
        self._worker, self._call, self._divided = worker, call, divided
        self._at_start = worker.controller.input.times.totals
        self._is_done = False

    def begin_epoch(self) -> None:
        self._check(min_seconds=0.0)

    def end_batch(self) -> None:
        self._check(_MIN_SECONDS)

    def _check(self, min_seconds: float) -> None:
        worker = self._worker
        waited, seconds = worker.controller.input.times.totals
        waited, seconds = waited - self._at_start[0], seconds - self._at_start[1]
        share = notable_input_share(waited, seconds)
        if self._is_done or seconds < min_seconds or not share:
            return
        self._is_done = True
        if worker.controller.notices.speaks_for_job and (advice := self._advice()):
            # A loop of `fit` calls must not repeat the advice with another percentage.
            handled = worker.controller.notices.handled
            if advice not in handled:
                handled.add(advice)
                index = worker.role.task_index
                worker.say_once(
                    f"worker {index} waited for input {100 * share:.0f} % of the time, and {advice}"
                )

    def _advice(self) -> str:
        work = find_repeated_work(self._call, self._divided, self._worker.role.num_workers)
        return advice_text(*work, self._worker.traits)


def advice_text(repeated: list[str], divisible: list[str], job: Traits) -> str:
    """Names the repeated work, and a remedy for the part that `whole_batches=True` divides."""
    if not repeated:
        return ""
    text = f"{describe_repeated(repeated)}. "
    if divisible and (change := advise(Problem.HEAVY_INPUT, job)):
        what = "that work" if divisible == repeated else _listed(divisible)
        text += f"{change} divides {what} among the workers. "
    else:
        text += "No option divides that work in this job. "
    return text + "See docs/input.md"


def describe_repeated(repeated: list[str]) -> str:
    return f"every worker runs {_listed(repeated)} on all of the data"


def _listed(names: list[str]) -> str:
    names = list(dict.fromkeys(names))
    if len(names) > _MAX_NAMES:
        names[_MAX_NAMES:] = [f"{len(names) - _MAX_NAMES} more"]
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
