"""What a claim is. The lists are in the modules named after the papers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np


class Outcome(NamedTuple):
    """What was measured.

    Args:
        figure: In a few words.
        holds: Whether it is as the claim says.
    """

    figure: str
    holds: bool


class Claim(NamedTuple):
    """A claim of a paper.

    Args:
        name: Of the paper and a letter and number, such as "chen f1".
        text: What is claimed.
        paper: The paper's number; "-" where it has none, or only a figure.
        measure: Measures it with the package's code.
        is_quick: Whether that takes seconds and no processes, so that tests do it each time.
        differs: Why it does not hold here, if it does not.
    """

    name: str
    text: str
    paper: str
    measure: Callable[[], Outcome]
    is_quick: bool = True
    differs: str = ""


class Paper:
    """Collects the claims of a paper, in the order in which they are defined.

    Args:
        name: Its first author or its system, as `--only` has it.
        title: How it is cited.
    """

    def __init__(self, name: str, title: str) -> None:
        self.name, self.title = name, title
        self.claims: list[Claim] = []

    def claim(
        self, number: str, text: str, paper: str = "-", *, is_quick: bool = True, differs: str = ""
    ) -> Callable[[Callable[[], tuple[str, bool]]], Callable[[], tuple[str, bool]]]:
        """Returns a decorator for what measures a claim: it returns the fields of `Outcome`."""

        def add(measure: Callable[[], tuple[str, bool]]) -> Callable[[], tuple[str, bool]]:
            def outcome() -> Outcome:
                figure, holds = measure()
                return Outcome(figure, bool(holds))

            name = f"{self.name} {number}"
            self.claims.append(Claim(name, text, paper, outcome, is_quick, differs))
            return measure

        return add


def near(found: Sequence[float] | np.ndarray | float, expected: object, within: float) -> bool:
    """Returns whether all figures are what is expected, or off by a share of it at most."""
    return bool(np.allclose(found, expected, rtol=within, atol=0))


def shown(values: Sequence[float] | np.ndarray, form: str = "{:.3g}") -> str:
    """Returns figures side by side."""
    return ", ".join(form.format(float(value)) for value in values)
