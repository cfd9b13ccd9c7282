"""The docstring of `patches.py` lists everything that the package changes in a worker's process."""

import ast
import re
from pathlib import Path

import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(600)

_PATCHES = Path(__file__).parents[2] / "tf_syncdist" / "keras_hooks" / "patches.py"


def listed(heading: str) -> list[str]:
    """Returns the names that precede the colon in each item of one list."""
    docstring = ast.get_docstring(ast.parse(_PATCHES.read_text()))
    items = docstring.split(f"\n{heading}:")[1].partition("\n\n")[0].split("\n* ")
    return [name for item in items for name in re.findall(r"`([^`]+)`", item.partition(": ")[0])]


def unlisted(changes: list[str], names: list[str]) -> list[str]:
    # The docstring shortens the names of Keras' modules.
    suffixes = tuple(f".{name}" for name in names if "." in name)
    return [c for c in changes if c not in names and not c.endswith(suffixes)]


def check(changes: dict[str, list[str]]) -> None:
    lasting, until_close = listed("Permanent"), listed("Until the strategy is closed")
    assert unlisted(changes["after close"], lasting) == []
    assert unlisted(changes["after restored fit"], lasting + until_close) == []
    assert unlisted(changes["after fit"], lasting + until_close) == []
    assert unlisted(changes["in fit"], lasting + until_close + listed("Temporary")) == []
    # The snapshots do detect changes of each kind.
    known = {"patches.py", "warnings.showwarning", "SIGTERM", "GRPC_ENABLE_FORK_SUPPORT"}
    assert known <= {*changes["after fit"]}


def test_the_docstring_lists_all_effects_of_a_restored_and_a_new_fit(tmp_path):
    run_job("process_effects.py", tmp_path, workers=2, statuses={"worker 0": 143, "worker 1": 143})
    # Only the second job starts without the fork server, which changes the script's fingerprint.
    accepting = {"TF_SYNCDIST_ACCEPT_BACKUPS": "1"}
    restored = run_job("process_effects.py", tmp_path, workers=2, environment=accepting)
    assert "already complete" in restored.logs["worker 0"]
    for changes in restored.results.values():
        assert changes["in fit"]
        check(changes)
