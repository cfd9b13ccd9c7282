"""What the papers claim holds, and docs/papers.md says so."""

from pathlib import Path

import pytest

from .. import hosts  # noqa: F401 - it finds the benchmarks

from benchmarks.papers.__main__ import CLAIMS, PAPERS  # isort: skip
from benchmarks.papers.claims import Claim  # isort: skip

PAGE = Path(__file__).parents[2] / "docs" / "papers.md"


@pytest.mark.parametrize("claim", [c for c in CLAIMS if c.is_quick], ids=lambda claim: claim.name)
def test_a_claim_holds_unless_it_is_said_why_not(claim: Claim) -> None:
    outcome = claim.measure()
    assert outcome.holds == (not claim.differs), outcome.figure


def test_the_page_has_every_claim_with_a_figure() -> None:
    rows = [line.split(" | ") for line in PAGE.read_text().splitlines() if line.startswith("| ")]
    found = {row[0].removeprefix("| "): row for row in rows if len(row) == 5}
    for claim in CLAIMS:
        _, text, paper, figure, holds = found[claim.name]
        assert (text, paper) == (claim.text, claim.paper)
        assert figure and holds.startswith("no" if claim.differs else "yes")
    assert len({claim.name for claim in CLAIMS}) == len(CLAIMS) == 39
    assert sum(bool(claim.differs) for claim in CLAIMS) <= 3
    assert all(paper.title.rpartition(" ")[2] in PAGE.read_text() for paper in PAPERS)
