"""Measures the claims of the papers, and prints their figures, ours, and whether they hold.

    python -m benchmarks.papers
    python -m benchmarks.papers --only=p3 --json_out=papers.json
    python -m benchmarks.papers --quick

--quick leaves out the six slowest; the rest takes a minute or two. `python -m benchmarks.fill
--rows=papers.json docs/papers.md` writes the table of that page.
"""

from __future__ import annotations

import json
import pathlib
import sys
from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import quick
from benchmarks.papers import chen, crossbow, jin, p3, teng
from benchmarks.papers.claims import Claim
from tf_syncdist.simulation import comparison

PAPERS = [chen.PAPER, teng.PAPER, jin.PAPER, p3.PAPER, crossbow.PAPER]
CLAIMS: list[Claim] = [claim for paper in PAPERS for claim in paper.claims]

_ONLY = flags.DEFINE_list(
    "only", None, "Beginnings of the names of claims, such as p3 or 'chen f4'. Default: all."
)
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the rows.")


def main(argv: Sequence[str]) -> None:
    """Measures, prints the table and writes the rows."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    wanted = [
        claim
        for claim in CLAIMS
        if (_ONLY.value is None or any(claim.name.startswith(name) for name in _ONLY.value))
        and (claim.is_quick or not quick.QUICK.value)
    ]
    if not wanted:
        raise app.UsageError(
            f"Expected --only to name some of {', '.join(paper.name for paper in PAPERS)}. "
            f"Received: {_ONLY.value}."
        )
    rows = []
    for claim in wanted:
        print(f"measuring {claim.name} ...", file=sys.stderr, flush=True)
        found = claim.measure()
        rows.append(
            {
                "claim": claim.name,
                "text": claim.text,
                "paper": claim.paper,
                "figure": found.figure,
                "holds": found.holds,
                "differs": claim.differs,
            }
        )
    verdicts = ["yes" if row["holds"] else "no" for row in rows]
    lines = [["", "claim", "paper", "here", "holds"]]
    lines += [
        [row["claim"], row["text"], row["paper"], row["figure"], verdict]
        for row, verdict in zip(rows, verdicts, strict=True)
    ]
    print(comparison.aligned(lines))
    print(f"\n{verdicts.count('yes')} of {len(rows)} hold")
    if _JSON_OUT.value:
        pathlib.Path(_JSON_OUT.value).write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    app.run(main)
