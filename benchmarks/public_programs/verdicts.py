"""Classifies a job by the verdict of `tf-syncdist verify`, its warnings and its errors. No I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

from benchmarks.public_programs.results import Result
from tf_syncdist.verification.comparison import causes
from tf_syncdist.verification.comparison import verdicts as verify

SAME = "same"
UNDIVIDED = "computed whole"
NEEDLESS_WARNING = "needless warning"
WARNED = "differs with a warning"
REFUSED = "refused"
SILENT = "differs silently"
CRASH = "crash"
NO_REFERENCE = "no reference"
VERDICTS = (SAME, UNDIVIDED, NEEDLESS_WARNING, WARNED, REFUSED, SILENT, CRASH, NO_REFERENCE)
FAULTS = (SILENT, CRASH, NO_REFERENCE)

# The reference sums the rows as well, so this notice must not excuse a difference.
_SUMMED_ROWS = "one summed gradient per embedding row"
# This message depends on the load of the machine, not on the program.
_WAITING = " s; waiting for worker"
# Replicas have so few examples that the job must synchronize all batch normalization.
_SYNCHRONIZED = "BatchNormalization is synchronized"
_IGNORED = (_SUMMED_ROWS, _WAITING, _SYNCHRONIZED)
_UNDIVIDED = "every replica computes the whole batch"
# This notice is about speed. It counts as a warning, but does not announce another result.
_UNSHARDED = "computes all of the validation data"


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of one program on one number of workers.

    Attributes:
        verdict: One of `VERDICTS`.
        note: The error, or the warnings and the first difference.
        distance: The largest relative distance from plain Keras' variables and logs.
        rounding: The distance that rounding errors cause, if it was measured.
        startup_ratio: The largest CPU time of a worker to its first step, over plain Keras'.
    """

    verdict: str
    note: str = ""
    distance: float | None = None
    rounding: float | None = None
    startup_ratio: float | None = None


def why_unusable(plain: Result) -> str:
    """Returns why a result of plain Keras cannot serve as a reference, if it cannot."""
    return f"Plain Keras fails: {plain.error}" if plain.error else verify.why_unusable(plain.fit)


def judge(
    plain: Result, workers: Sequence[Result], nudged: Callable[[int], Result], refusal: str | None
) -> Outcome:
    """Returns the outcome of a job.

    Args:
        plain: A usable reference.
        workers: The results of the job.
        nudged: Trains in plain Keras with rounding errors of a sign. Called only if there is a
            difference.
        refusal: A phrase of the error with which all workers may refuse the program.
    """
    errors = [worker.error for worker in workers if worker.error]
    if errors:
        is_refused = refusal and sum(refusal in error for error in errors) == len(workers)
        return Outcome(REFUSED if is_refused else CRASH, " / ".join(dict.fromkeys(errors)))

    fits, controls = [worker.fit for worker in workers], []
    found = verify.judge(plain.fit, fits, controls)
    for nudge in (1, -1):
        if not (found.may_be_rounding if controls else found.status != verify.SAME):
            break
        control = nudged(nudge)
        if control.error:
            return Outcome(NO_REFERENCE, f"Plain Keras fails with rounding errors: {control.error}")
        controls.append(control.fit)
        found = verify.judge(plain.fit, fits, controls)

    logged = (text for fit in fits for text in fit.warnings)
    notes = [text for text in logged if not any(phrase in text for phrase in _IGNORED)]
    is_undivided = any(_UNDIVIDED in text for text in notes)
    if found.status == verify.NOT_COMPARED:
        verdict, notes = NO_REFERENCE, [found.reason]
    elif found.status == verify.SAME:
        verdict = UNDIVIDED if is_undivided else NEEDLESS_WARNING if notes else SAME
    else:
        is_announced = not is_undivided and any(_UNSHARDED not in text for text in notes)
        verdict = WARNED if is_announced else SILENT
        notes += [f"From {found.first.snapshot.moment} on."] if found.first else []
        notes.append(causes.likely_cause(plain.fit, fits, found))
    startup_ratio = max(worker.startup_seconds for worker in workers) / plain.startup_seconds
    note = " / ".join(dict.fromkeys(notes))
    return Outcome(verdict, note, found.distance, found.rounding, startup_ratio)
