"""The manual quotes messages that exist, and the package cites sections that exist."""

import ast
import re
from pathlib import Path

import pytest

_ROOT = Path(__file__).parents[1]
_PLACEHOLDER = "..."


def _text(node: ast.AST) -> str:
    """Returns a string literal's text, with a placeholder for each formatted value."""
    if isinstance(node, ast.JoinedStr):
        return "".join(map(_text, node.values))
    if isinstance(node, ast.FormattedValue):
        return _PLACEHOLDER
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def _literals(source: str) -> set[str]:
    """Returns the string literals of a module, except its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    statements = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return {_text(node) for node in nodes if node not in statements} - {""}


def _page(name: str) -> str:
    return (_ROOT / "docs" / name).read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def messages() -> str:
    files = (_ROOT / "tf_syncdist").rglob("*.py")
    return "\n".join(text for file in files for text in _literals(file.read_text("utf-8")))


def test_docstrings_and_comments_do_not_count_as_messages():
    assert _literals('"""A docstring."""\nlog("a message")  # A comment.') == {"a message"}


@pytest.mark.parametrize("name", ["troubleshooting.md", "differences.md", "scaling.md"])
def test_every_quoted_message_occurs_in_the_source(messages, name):
    tables = re.findall(r"^\| message \|.*\n(?:\|.*\n)+", _page(name), re.MULTILINE)
    first_cells = re.findall(r"^\|([^|]*)\|", "".join(tables), re.MULTILINE)
    quotations = re.findall(r"`([^`]+)`", "".join(first_cells))
    assert quotations
    assert [text for text in quotations if text not in messages] == []


def test_messages_cite_existing_pages_and_sections(messages):
    citations = re.findall(r'(?:"([^"\n]+)" in )?docs/(\w+\.md)', messages)
    assert any(section for section, _ in citations)
    for section, name in citations:
        headings = re.findall(r"^#+ (.*)", _page(name), re.MULTILINE)
        assert not section or section in headings, name
