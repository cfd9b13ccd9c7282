"""Finds the commands that README.md and the pages of docs/ tell their readers to type."""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

_SHELLS = ("bash", "sh", "shell", "console")
_FENCE = re.compile(r"\s*(```+|~~~+)\s*(\w*)")
_CI = re.compile(r"<!-- ci: \w+ -->")
_SPAN = re.compile(r"(`+)(.+?)\1", re.DOTALL)


class Command(NamedTuple):
    """What a reader types.

    Args:
        page: The page's path in the checkout.
        text: A block of code as it is, or a code span on one line.
        is_block: Which of the two it is.
        is_run_by_ci: Whether .ci/run executes it word for word.
    """

    page: str
    text: str
    is_block: bool
    is_run_by_ci: bool = False

    @property
    def words(self) -> set[str]:
        """What it is made of, in any order."""
        return set(self.text.split())


def read(root: Path) -> dict[str, str]:
    """Returns the pages of a checkout by their paths."""
    pages = [
        root / "README.md",
        root / "benchmarks" / "README.md",
        *sorted((root / "benchmarks").glob("*/README.md")),
        *sorted((root / "docs").glob("*.md")),
    ]
    return {page.relative_to(root).as_posix(): page.read_text() for page in pages}


def commands(page: str, text: str) -> Iterator[Command]:
    """Yields shell blocks, and code spans that start Python or an example."""
    for language, block, is_run_by_ci in _parts(text):
        if language in _SHELLS:
            yield Command(page, block, True, is_run_by_ci)
        elif language is None:
            for _, span in _SPAN.findall(block):
                span = " ".join(span.split())
                if re.match(r"python3? |examples/\S+\.py", span):
                    yield Command(page, span, False)


def overlooked(text: str) -> list[str]:
    """Returns lines with a Python command that stand neither in a shell block nor in a span."""
    rest = [
        _SPAN.sub("", block) if language is None else block
        for language, block, _ in _parts(text)
        if language not in _SHELLS
    ]
    return [
        line for part in rest for line in part.splitlines() if re.search(r"python[\d.]* -m", line)
    ]


def _parts(text: str) -> Iterator[tuple[str | None, str, bool]]:
    """Yields paragraphs, whose language is `None`, and fenced blocks."""
    lines: list[str] = []
    fence = language = None
    before = ""
    for line in [*text.splitlines(), ""]:
        if fence is not None:
            if line.strip() == fence:
                yield language, "\n".join(lines), bool(_CI.fullmatch(before))
                fence, lines = None, []
            else:
                lines.append(line)
        elif (opened := _FENCE.match(line)) or not line.strip():
            yield None, "\n".join(lines), False
            before, lines = (lines or [""])[-1], []
            if opened:
                fence, language = opened.groups()
        else:
            lines.append(line)


def to_run(commands: Sequence[Command]) -> dict[str, str]:
    """Returns what to type so that each command is run once, by names for it.

    A page's blocks are typed one after the other. A code span is left out if another line has all
    of its words.
    """
    scripts: dict[str, str] = {}
    lines = [line for c in commands if c.is_run_by_ci for line in c.text.splitlines()]
    for block in (c for c in commands if c.is_block and not c.is_run_by_ci):
        scripts[block.page] = f"{scripts.get(block.page, '')}{block.text}\n"
        lines += block.text.splitlines()
    typed = [set(line.split()) for line in lines]
    for span in sorted((c for c in commands if not c.is_block), key=lambda c: -len(c.words)):
        if not any(span.words <= words for words in typed):
            typed.append(span.words)
            scripts[span.text] = span.text
    return scripts
