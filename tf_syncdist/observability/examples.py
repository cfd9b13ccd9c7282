"""The count of a job's examples, and the words in which all messages state it. No I/O."""

import itertools
from collections.abc import Iterable
from typing import Any, NamedTuple

from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import Trait, Traits

CAUSES = {"late": "late", "absent": "absent", "nonfinite": "not finite"}
# Even in a healthy job, a cutoff drops a few examples.
_MIN_LATE_FRACTION = 0.01
WARNED_FRACTION = 0.2
_SEE = '; see "Dropped examples" in docs/cutoffs.md'


class ExampleCount(NamedTuple):
    """The examples of one `fit`, over all its epochs since the job was started or resumed.

    Attributes:
        fit: The number of the call, from 1. Beyond 16 calls, the first entry sums the oldest.
        total: The examples that the steps were to train.
        late: Those that a cutoff has dropped, or that `partial=True` has skipped.
        absent: Those of lost or restarting workers, in a job whose options skip them.
        nonfinite: Those whose gradients were withheld, or skipped by loss scaling, for NaN or Inf.
        in_batches: Whether the numbers are global batches, whose size is unknown in a custom loop.
        is_routine: Whether the job has backup workers, and none of the late ones was slow. Messages
            then omit the late examples, because a healthy job drops as many.
        rescaling: The part of `nonfinite` that even a healthy job skips to find its loss scale.
    """

    fit: int
    total: float
    late: float = 0.0
    absent: float = 0.0
    nonfinite: float = 0.0
    in_batches: bool = False
    is_routine: bool = False
    rescaling: float = 0.0

    @classmethod
    def of(cls, message: Any) -> ExampleCount:
        """Converts the protobuf message of the same name."""
        return cls(*(getattr(message, name) for name in cls._fields))

    @property
    def trained(self) -> float:
        """The examples that have reached an update."""
        return self.total - self.late - self.absent - self.nonfinite

    @property
    def fraction(self) -> float:
        """The fraction that was left out."""
        return 1 - self.trained / self.total if self.total else 0.0


def describe(counts: Iterable[ExampleCount]) -> str:
    """Returns "left out 25 % of all examples (...)"; "" if a healthy job could have the counts."""
    counts = list(counts)
    found = (_describe([c for c in counts if c.in_batches == unit]) for unit in (False, True))
    return ", and ".join(filter(None, found))


def _describe(counts: list[ExampleCount]) -> str:
    notable = [
        count
        for count in counts
        if count.absent
        or count.nonfinite > count.rescaling
        or (count.late > _MIN_LATE_FRACTION * count.total and not count.is_routine)
    ]
    if not notable:
        return ""
    sums = [sum(getattr(count, name) for count in counts) for name in ("total", *CAUSES)]
    whole = ExampleCount._make([0, *sums, False, False, 0.0])
    causes = [
        f"{part} {CAUSES[name]}" for name, part in _rounded(whole).items() if getattr(whole, name)
    ]
    trained = round(whole.total) - sum(_rounded(whole).values())
    worst = max(notable, key=lambda count: count.fraction)
    unit = "batches" if worst.in_batches else "examples"
    where = f"; {_percent(worst.fraction)} in fit {worst.fit}" if len(counts) > 1 else ""
    return (
        f"left out {_percent(whole.fraction)} of all {unit} ({trained} of "
        f"{whole.total:.0f} trained, {', '.join(causes)}{where})"
    )


def _rounded(count: ExampleCount) -> dict[str, int]:
    """Rounds the running sums of the causes, so that their rounding errors do not add up."""
    ends = map(round, itertools.accumulate((getattr(count, name) for name in CAUSES), initial=0))
    return {name: b - a for name, (a, b) in zip(CAUSES, itertools.pairwise(ends), strict=True)}


def _percent(fraction: float) -> str:
    return f"{round(100 * fraction, 1) or float(f'{100 * fraction:.1g}'):g} %"


def remedy(job: Traits, cause: str = "late") -> str:
    """Returns what would keep the examples that are left out for a cause."""
    if cause in ("nonfinite", "overflow"):
        policy = ", or 'mixed_bfloat16', which needs no loss scaling" if cause == "overflow" else ""
        return f"Check the input for missing values, and try a lower learning rate{policy}"
    if cause == "absent":
        return "To keep them, remove `skip_lost_examples`, `backup_workers`, `cutoff` and `partial`"
    option = Trait.PARTIAL if Trait.PARTIAL in job else Trait.CUTOFF
    change = advise(Problem.SLOW_HOST, job)
    shares = f"If a machine is slow, use {change}. " if change else ""
    return f"{shares}To keep all examples, remove {option.value}{_SEE}"


def remedy_for_bias(job: Traits) -> str:
    change = advise(Problem.LONG_EXAMPLES, job)
    option = f"use {change}" if change else "remove the cutoff"
    if change and Trait.PARTIAL in change.add:
        option += ", with gradient accumulation"
    return f"To train all lengths alike, {option}{_SEE}"
