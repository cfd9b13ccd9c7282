"""Benchmarks and examples use only names and arguments that the package has.

Some of these programs run only before a release, so a rename would otherwise break them unnoticed.
"""

import ast
import inspect
import pkgutil
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PROGRAMS = sorted([*ROOT.glob("benchmarks/**/*.py"), *ROOT.glob("examples/**/*.py")])


def _imported_names(tree: ast.AST) -> dict[str, str]:
    """Returns the full name of everything that a program imports from the package."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.asname or alias.name: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names |= {a.asname or a.name: f"{node.module}.{a.name}" for a in node.names}
    return {name: full for name, full in names.items() if full.split(".")[0] == "tf_syncdist"}


def _resolve(node: ast.AST, imported: dict[str, object]) -> object | None:
    """Returns the package's object that an expression such as `module.Class` names, if any."""
    if isinstance(node, ast.Name):
        return imported.get(node.id)
    if isinstance(node, ast.Attribute) and inspect.ismodule(
        owner := _resolve(node.value, imported)
    ):
        return getattr(owner, node.attr)
    return None


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_program_matches_the_package(program: Path) -> None:
    tree = ast.parse(program.read_text())
    imported = {name: pkgutil.resolve_name(full) for name, full in _imported_names(tree).items()}
    for node in ast.walk(tree):
        _resolve(node, imported)
        if isinstance(node, ast.Call) and (callee := _resolve(node.func, imported)):
            # The generated classes of the protocol and the exceptions have no signature.
            if inspect.isfunction(callee) or inspect.isfunction(callee.__init__):
                keywords = {keyword.arg: None for keyword in node.keywords if keyword.arg}
                positional = [a for a in node.args if not isinstance(a, ast.Starred)]
                inspect.signature(callee).bind_partial(*positional, **keywords)
