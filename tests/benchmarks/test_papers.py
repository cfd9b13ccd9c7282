"""The experiments of benchmarks.papers reach the verdicts that its README.md reports."""

from pathlib import Path

import pytest

from .. import hosts  # noqa: F401 - it finds the benchmarks

from benchmarks.papers.__main__ import EXPERIMENTS, PAPERS  # isort: skip
from benchmarks.papers.claims import Experiment, Verdict  # isort: skip

PAGE = Path(__file__).parents[2] / "docs" / "papers.md"
RESULTS_PAGE = Path(__file__).parents[2] / "benchmarks" / "papers" / "README.md"


def _table(name: str) -> dict[str, list[str]]:
    table = RESULTS_PAGE.read_text().split(f"<!-- table: {name} -->\n")[1].split("<!--")[0]
    rows = [line[2:-2].split(" | ") for line in table.splitlines()[2:]]
    return {row[1]: [row[0], *row[2:]] for row in rows}


@pytest.mark.parametrize("experiment", [e for e in EXPERIMENTS if e.is_quick], ids=lambda e: e.name)
def test_an_experiment_reaches_its_documented_verdict(experiment: Experiment) -> None:
    figure, verdict = experiment.run()
    assert verdict is experiment.expected, figure
    if verdict is Verdict.NOT_REPRODUCED:
        # A broken experiment would reach this verdict too, so compare its result as well.
        assert figure == _table("papers")[experiment.text][1]


@pytest.mark.parametrize(
    ("expected", "if_met", "otherwise"),
    [
        (Verdict.REPRODUCED, Verdict.REPRODUCED, Verdict.NOT_REPRODUCED),
        (Verdict.TREND, Verdict.TREND, Verdict.NOT_REPRODUCED),
        (Verdict.NOT_REPRODUCED, Verdict.TREND, Verdict.NOT_REPRODUCED),
        (Verdict.PASSED, Verdict.PASSED, Verdict.FAILED),
    ],
)
def test_the_verdict_follows_the_measurement(
    expected: Verdict, if_met: Verdict, otherwise: Verdict
) -> None:
    experiment = EXPERIMENTS[0]._replace(expected=expected)
    assert experiment._replace(measure=lambda: ("", True)).run()[1] is if_met
    assert experiment._replace(measure=lambda: ("", False)).run()[1] is otherwise


def test_the_page_lists_claims_and_checks_separately() -> None:
    claims, checks = _table("papers"), _table("paper_checks")
    for experiment in EXPERIMENTS:
        name, figure, verdict, *note = (checks if experiment.is_check else claims)[experiment.text]
        paper = experiment.name.split()[0].capitalize()
        assert name == (experiment.name if experiment.is_check else paper)
        assert figure and verdict == experiment.expected.value
        assert "".join(note) == experiment.note
    assert len(claims) + len(checks) == len({e.name for e in EXPERIMENTS}) == len(EXPERIMENTS) == 39
    assert sum(e.expected is Verdict.NOT_REPRODUCED for e in EXPERIMENTS) <= 3
    assert all(paper.title.rpartition(" ")[2] in PAGE.read_text() for paper in PAPERS)
