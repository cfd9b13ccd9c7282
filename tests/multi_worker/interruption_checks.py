"""Compares an interrupted job with an uninterrupted one, for `interruption_oracle.py`. No I/O."""

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from .programs.interruption_grammar import OBSERVERS, PASS_STEPS, Draw

# An error of one step changes a rate by at least 1%.
_TOLERANCE = 2e-4
_INEXACT_POSITION = r"repeated or left out|interrupted pass stays incomplete"
# These messages may name a callback or a variable, but do not say that its state is lost.
_NO_EXPLANATION = r"attributes are restored|catch up more slowly|diverged from worker|\(changed: "
_SHORT_LIST = 6


@dataclasses.dataclass(frozen=True)
class Outcome:
    """What a script has done in one or two jobs. Steps count from 1, across `fit` calls.

    Attributes:
        finals: By worker, what `interrupted_script.py` has written at its end.
        epochs: By step, the epoch in which it was last trained.
        messages: The package's log lines.
    """

    finals: Mapping[int, Mapping[str, Any]]
    epochs: Mapping[int, int]
    messages: Sequence[str]

    def steps_of(self, epoch: int) -> list[int]:
        return sorted(step for step, own in self.epochs.items() if own == epoch)


class Difference(NamedTuple):
    """A difference from the uninterrupted job, and the message that explains it, if any."""

    kind: str
    detail: str
    message: str = ""

    def __str__(self) -> str:
        explanation = f"\n      message: {self.message}" if self.message else ""
        return f"{self.kind}: {self.detail}{explanation}"


class _Steps(NamedTuple):
    """For each step: the learning rate, the outside variable, and each example's share."""

    rates: np.ndarray
    factors: np.ndarray
    shares: np.ndarray


def compare(draw: Draw, expected: Outcome, received: Outcome) -> list[Difference]:
    found: dict[tuple[str, str], list[int]] = {}
    for worker, final in received.finals.items():
        for difference in _differences(draw, expected, final):
            found.setdefault(difference, []).append(worker)
    details = [(kind, f"{detail} (workers {workers})") for (kind, detail), workers in found.items()]
    epochs = range(draw.fits * draw.epochs_per_fit)
    wanted, lengths = ([len(one.steps_of(e)) for e in epochs] for one in (expected, received))
    if lengths != wanted:
        details.insert(0, ("steps per epoch", f"{lengths} instead of {wanted}"))
    if len({str(final["ledger"]) for final in received.finals.values()}) > 1:
        details.append(("divergence", "the workers end with different weights"))
    return [
        Difference(kind, detail, _explanation(draw, kind, received.messages))
        for kind, detail in details
    ]


def _differences(
    draw: Draw, expected: Outcome, final: Mapping[str, Any]
) -> Iterator[tuple[str, str]]:
    reference = expected.finals[0]
    count = min(reference["steps"], final["steps"])
    wanted, steps = (_decode(one, draw.momentum, count) for one in (reference, final))
    if detail := _first_mismatch(wanted.rates, steps.rates):
        yield "learning rate", detail
    if detail := _first_mismatch(wanted.factors, steps.factors):
        yield "outside variable", detail
    if wrong := _steps_with_wrong_examples(draw, expected, wanted.shares, steps.shares):
        yield "examples", f"wrong in {len(wrong)} steps, first in {wrong[:_SHORT_LIST]}"
    for name, value in reference["results"].items():
        own = final["results"][name]
        if np.shape(own) != np.shape(value) or not np.allclose(own, value, _TOLERANCE, 1e-7):
            yield name, f"finally {_rounded(own)} instead of {_rounded(value)}"


def _decode(final: Mapping[str, Any], momentum: float, count: int) -> _Steps:
    """Reads the first `count` steps from the weights of the script's `Ledger`."""
    rates, factors, uses = (
        np.array(final["ledger"][name])[:count] for name in ("rates", "factors", "uses")
    )
    # The momentum applies a step's gradient again in each later step.
    gain = (1 - momentum ** (final["steps"] - np.arange(count))) / (1 - momentum)
    with np.errstate(invalid="ignore", divide="ignore"):
        return _Steps(rates / gain, factors / rates, uses / rates[:, None])


def _first_mismatch(wanted: np.ndarray, values: np.ndarray) -> str:
    wrong = np.flatnonzero(~np.isclose(values, wanted, _TOLERANCE, 0))
    if not len(wrong):
        return ""
    first = wrong[0]
    return (
        f"wrong in {len(wrong)} steps, first in step {first + 1}: "
        f"{values[first]:.5g} instead of {wanted[first]:.5g}"
    )


def _steps_with_wrong_examples(
    draw: Draw, expected: Outcome, wanted: np.ndarray, shares: np.ndarray
) -> list[int]:
    # Without a seed, each job has its own order, so only whole passes can be compared.
    has_same_order = draw.seeded or not draw.shuffle or draw.data == "generator"
    wrong = []
    for steps in _passes(draw, expected):
        seen = np.zeros(wanted.shape[1], bool)
        for step in (step for step in steps if step <= len(shares)):
            own, allowed = shares[step - 1], wanted[step - 1] > 0
            used = own > 0
            is_right = used.sum() == allowed.sum()
            is_right = is_right and np.allclose(own[used], wanted[step - 1].max(), _TOLERANCE)
            if not is_right or np.any(used & (~allowed if has_same_order else seen)):
                wrong.append(step)
            seen |= used
    return wrong


def _passes(draw: Draw, expected: Outcome) -> Iterator[list[int]]:
    """Yields the steps of each pass over the input. Each `fit` call starts a new one."""
    for fit in range(draw.fits):
        steps = sorted(s for s, e in expected.epochs.items() if e // draw.epochs_per_fit == fit)
        for first in range(0, len(steps), PASS_STEPS):
            yield steps[first : first + PASS_STEPS]


def _explanation(draw: Draw, kind: str, messages: Sequence[str]) -> str:
    """Returns a message that names a part of the script on which this kind of result depends."""
    rate = [draw.rate] if draw.rate else []
    averages = [name for name in draw.observers if name.endswith("Average")]
    outside = ["Annealer", r"loss_factor|\.factor\b|`factor`"] if draw.outside else []
    causes = {
        "examples": [_INEXACT_POSITION],
        "history": ["history is incomplete"],
        "learning rate": rate,
        "outside variable": outside,
        "optimizer": rate + outside,
        "model": rate + averages,
        draw.rate: rate,
        # With two calls, the second starts from the average of the first.
        **{name: [name, *rate, *averages * (draw.fits > 1)] for name in OBSERVERS},
    }
    patterns = causes.get(kind, [])
    lines = [line for line in messages if not re.search(_NO_EXPLANATION, line)]
    return next((line for line in lines if any(re.search(p, line) for p in patterns)), "")


def _rounded(value: Any) -> Any:
    return np.round(value, 5).tolist()
