"""The names that the manual shows exist. docs/versions.md promises them to users."""

import pkgutil
import re
from pathlib import Path

import pytest

import tf_syncdist

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
MANUAL = "\n".join(page.read_text() for page in PAGES if page.name != "architecture.md")
_LOG_FILES = {"tf_syncdist.log", "tf_syncdist.log.1"}


def _shown(pattern: str) -> set[str]:
    names = set(re.findall(pattern, MANUAL))
    assert names, pattern
    return names


def _source(*folders: str) -> str:
    return "\n".join(path.read_text() for name in folders for path in (ROOT / name).rglob("*.py"))


@pytest.mark.parametrize("name", sorted(_shown(r"tf_syncdist(?:\.\w+)+") - _LOG_FILES))
def test_a_full_name_exists(name: str) -> None:
    # The commands define global flags of the same names, so they must not be imported.
    if not (ROOT / f"{name.replace('.', '/')}.py").exists():
        pkgutil.resolve_name(name)


def test_the_members_in_the_reference_exist() -> None:
    entries = re.findall(r"::: (\S+)\n +options: .*members: \[(.*?)\]", MANUAL)
    assert entries
    for owner, members in entries:
        assert not set(members.split(", ")) - set(dir(pkgutil.resolve_name(owner))), owner


def test_the_members_of_a_strategy_exist() -> None:
    assert not _shown(r"\bstrategy\.(\w+)") - set(dir(tf_syncdist.SyncReplicasStrategy))


def test_the_environment_variables_exist() -> None:
    defined = re.findall(r'"(TF_SYNCDIST_\w+)"', _source("tf_syncdist"))
    assert not _shown(r"TF_SYNCDIST_\w*[A-Z]\b") - set(defined)


def test_the_flags_exist() -> None:
    """Covers flags with an underscore, as other programs' flags in the manual have hyphens."""
    source = _source("tf_syncdist", "examples", "benchmarks")
    defined = re.findall(r'(?:DEFINE_\w+|add_argument)\(\s*"(?:--)?(\w+)"', source)
    assert not _shown(r"--([a-z]+_\w+)") - set(defined)
