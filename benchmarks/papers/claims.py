"""Claims, checks and their verdicts. The experiments are in the modules named after the papers."""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

# Returns the result as text, and whether the result meets the experiment's criterion.
Measure = Callable[[], tuple[str, bool]]


class Verdict(enum.Enum):
    """The first three verdicts apply to a paper's claims, the last two to implementation checks."""

    REPRODUCED = "number reproduced"
    TREND = "trend only"
    NOT_REPRODUCED = "not reproduced"
    PASSED = "passed"
    FAILED = "failed"


class Experiment(NamedTuple):
    """A measurement that tests either a paper's claim or this package's implementation.

    Args:
        name: The paper's name and an ID, such as "chen f1".
        text: The claim as the paper makes it, or the property that is checked.
        measure: Runs the experiment.
        expected: The verdict that benchmarks/papers/README.md reports.
        note: Limits of the comparison with the paper.
        is_quick: Whether it takes seconds and starts no processes, so that the tests run it.
    """

    name: str
    text: str
    measure: Measure
    expected: Verdict
    note: str
    is_quick: bool

    @property
    def is_check(self) -> bool:
        """Whether this is an implementation check rather than a paper's claim."""
        return self.expected is Verdict.PASSED

    def run(self) -> tuple[str, Verdict]:
        """Returns the result as text, and its verdict."""
        figure, is_met = self.measure()
        if self.is_check:
            return figure, Verdict.PASSED if is_met else Verdict.FAILED
        if not is_met:
            return figure, Verdict.NOT_REPRODUCED
        return figure, Verdict.REPRODUCED if self.expected is Verdict.REPRODUCED else Verdict.TREND


class Paper:
    """Collects the experiments for one paper, in order of definition.

    Args:
        name: The first author or the system, as passed to `--only`.
        title: The citation.
    """

    def __init__(self, name: str, title: str) -> None:
        self.name, self.title = name, title
        self.experiments: list[Experiment] = []

    def claim(
        self, number: str, text: str, expected: Verdict, *, note: str = "", is_quick: bool = True
    ) -> Callable[[Measure], Measure]:
        """Returns a decorator that registers the experiment for a claim of the paper.

        If `expected` is `REPRODUCED`, the experiment's criterion must test the paper's number.
        Otherwise it tests the trend.
        """

        def add(measure: Measure) -> Measure:
            name = f"{self.name} {number}"
            self.experiments.append(Experiment(name, text, measure, expected, note, is_quick))
            return measure

        return add

    def check(
        self, number: str, text: str, *, is_quick: bool = True
    ) -> Callable[[Measure], Measure]:
        """Returns a decorator that registers a check of this package's implementation."""
        return self.claim(number, text, Verdict.PASSED, is_quick=is_quick)


def near(found: Sequence[float] | np.ndarray | float, expected: object, within: float) -> bool:
    """Returns whether all values match `expected` within the relative tolerance `within`."""
    return bool(np.allclose(found, expected, rtol=within, atol=0))


def paired(form: str, *columns: Sequence[float]) -> str:
    """Formats each value beside its setting, as in "+9 % at 1 Gb/s; +18 % at 2 Gb/s"."""
    return "; ".join(form.format(*row) for row in zip(*columns, strict=True))


def shown(values: Sequence[float] | np.ndarray, form: str = "{:.3g}") -> str:
    """Formats values as a comma-separated list."""
    return ", ".join(form.format(float(value)) for value in values)
