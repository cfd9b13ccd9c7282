"""Formats the findings of `tf-syncdist verify` as text. No I/O."""

import collections
import math
import re
import textwrap
from collections.abc import Iterator

import numpy as np

from tf_syncdist.verification.comparison import causes
from tf_syncdist.verification.comparison.distances import Distance
from tf_syncdist.verification.comparison.findings import Findings, FitFinding
from tf_syncdist.verification.comparison.records import FitRecord
from tf_syncdist.verification.comparison.verdicts import (
    DIFFERENT,
    NOT_COMPARED,
    SAME,
    FirstDifference,
)

_WIDTH = 100
_MAX_LISTED = 5
_MAX_ERROR_LINES = 12
# Keras colors parts of its error messages.
_COLOR = re.compile(r"\x1b\[[0-9;]*m")


def render(findings: Findings, num_workers: int) -> str:
    """Returns a paragraph for each `fit` call, then what was not compared, then the result."""
    paragraphs = ["\n".join(_fit(finding)) for finding in findings.fits]
    start = "The rest of the script was not compared" if findings.fits else "Nothing was compared"
    paragraphs += [_wrapped(f"{start}: {gap}", "") for gap in findings.gaps]
    counts = collections.Counter(finding.verdict.status for finding in findings.fits)
    if counts[SAME]:
        paragraphs.append(
            _wrapped(
                "All runs got the same batches, so the order and division of the input were not "
                "compared, nor were later steps.",
                "",
            )
        )
    parts = [f"{counts[s]} {s}" for s in (SAME, DIFFERENT, NOT_COMPARED) if counts[s]]
    detail = f" (fit calls: {', '.join(parts)})" if parts else ""
    is_partial = findings.status == NOT_COMPARED and counts[SAME]
    result = "not fully compared" if is_partial else findings.status
    return "\n\n".join([*paragraphs, f"Result on {num_workers} workers: {result}{detail}"])


def _fit(finding: FitFinding) -> Iterator[str]:
    reference, verdict = finding.reference, finding.verdict
    yield f"fit {reference.number + 1} at {reference.location}: {verdict.status}"
    if verdict.reason:
        yield _wrapped(verdict.reason[0].upper() + verdict.reason[1:])
    for name, (expected, actual) in verdict.settings.items():
        yield f"  {name} is {expected} in plain Keras and {actual} on the workers."
    if verdict.first is not None:
        yield from _difference("First difference", verdict.first, reference)
    if verdict.first_logs is not None:
        if verdict.first is None or verdict.first.snapshot is not verdict.first_logs.snapshot:
            yield from _difference("Logs differ", verdict.first_logs, reference)
    if verdict.distance is not None:
        yield _wrapped(_measurements(finding))
    if verdict.status == DIFFERENT:
        yield _wrapped(f"Likely cause: {causes.likely_cause(reference, finding.workers, verdict)}")
    if verdict.status == SAME:
        yield from map(_wrapped, _limits(finding))
    for warning in dict.fromkeys(text for worker in finding.workers for text in worker.warnings):
        yield _wrapped(f"A worker warned: {warning}")


def _difference(title: str, first: FirstDifference, reference: FitRecord) -> Iterator[str]:
    on_worker = f", on worker {first.worker}" if first.worker else ""
    yield f"  {title} at {first.snapshot.moment}{on_worker}:"
    variables = [distance for distance in first.distances if not distance.is_log]
    for distance in variables[:_MAX_LISTED]:
        yield f"    {reference.variables[distance.key].name}: {_of_variable(distance)}"
    if len(variables) > _MAX_LISTED:
        yield f"    and {len(variables) - _MAX_LISTED} more"
    for distance in first.distances:
        if distance.is_log:
            expected, actual = _log(distance.expected), _log(distance.actual)
            yield f"    {distance.key}: {expected} in plain Keras, {actual} on the workers"


def _of_variable(distance: Distance) -> str:
    if distance.actual is None:
        return "missing on the workers, or of another shape"
    if not math.isfinite(distance.absolute):
        return "NaN or infinite in only one of the runs"
    if not distance.scale:
        return "changes only on the workers"
    factor = causes.ratio(distance) if distance.expected.size > 1 else None
    multiple = "" if factor is None else f" ({factor:.3g} times as large)"
    return f"off by {_percent(distance.relative)} of its change{multiple}"


def _log(value: np.ndarray | None) -> str:
    if value is None:
        return "missing"
    numbers = ", ".join(f"{number:.6g}" for number in value[:_MAX_LISTED])
    return numbers if value.size == 1 else f"[{numbers}{', ...' * (value.size > _MAX_LISTED)}]"


def _measurements(finding: FitFinding) -> str:
    reference, verdict = finding.reference, finding.verdict
    epochs = sum(s.moment.startswith("the end of epoch") for s in reference.snapshots)
    sizes = ", ".join(map(str, reference.batch_sizes))
    text = (
        f"In {epochs} epoch{'s' * (epochs != 1)} with batches of {sizes}, the largest difference "
        f"is {_percent(verdict.distance or 0.0)}"
    )
    if verdict.rounding is None:
        return f"{text}."
    return f"{text}; rounding alone causes {_percent(verdict.rounding)}."


def _limits(finding: FitFinding) -> Iterator[str]:
    reference, keys = finding.reference, finding.verdict.sensitive
    if keys:
        names = [reference.variables[k].name if k in reference.variables else k for k in keys]
        more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
        yield f"Too sensitive to rounding to be compared: {', '.join(names[:_MAX_LISTED])}{more}."
    if reference.lacks_last_batch:
        yield "The end of the input was not reached, so a short last batch was not compared."
    if reference.traits.has_controlled_draws:
        yield "Dropout and other random operations gave all examples the same numbers."


def _percent(share: float) -> str:
    if not math.isfinite(share):
        return "unbounded"
    if share < 1e-5:
        return "less than 0.001 %"
    return f"{100 * share:.0f} %" if share >= 0.1 else f"{100 * share:.2g} %"


def _wrapped(text: str, indent: str = "  ") -> str:
    """Wraps a message, which may quote an error of several lines, and ends it with a period."""
    lines = [line for line in _COLOR.sub("", text).splitlines() if line.strip()]
    if len(lines) > _MAX_ERROR_LINES:
        lines[_MAX_ERROR_LINES // 2 : -_MAX_ERROR_LINES // 2] = ["..."]
    if len(lines) == 1 and not lines[0].endswith("."):
        lines[0] += "."
    return "\n".join(
        textwrap.fill(
            line.replace(" %", "\N{NO-BREAK SPACE}%"),
            _WIDTH,
            initial_indent=indent + "  " * bool(index),
            subsequent_indent=f"{indent}  ",
            break_long_words=False,
            break_on_hyphens=False,
        ).replace("\N{NO-BREAK SPACE}", " ")
        for index, line in enumerate(lines)
    )
