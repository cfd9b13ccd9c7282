"""The manual's table lists everything that the package changes in a worker's process."""

import re
from pathlib import Path

import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(600)

_MANUAL = Path(__file__).parents[2] / "docs" / "keras.md"


def listed() -> dict[str, str]:
    """Returns the column "removed" for each name in the table's first column."""
    section = _MANUAL.read_text().partition("## A strategy patches Keras")[2].partition("\n## ")[0]
    rows = [line.split(" | ") for line in section.splitlines() if line.startswith("| ")]
    return {name: row[-1] for row in rows for name in re.findall(r"`([^`]+)`", row[0])}


def unlisted(changes: list[str], names: list[str]) -> list[str]:
    # The table shortens the names of Keras' modules.
    suffixes = tuple(f".{name}" for name in names if "." in name)
    return [c for c in changes if c not in names and not c.endswith(suffixes)]


def check(changes: dict[str, list[str]]) -> None:
    table = listed()
    lasting = [name for name, removed in table.items() if removed.startswith("no")]
    until_close = [name for name, removed in table.items() if removed.startswith("by `close()`")]
    assert unlisted(changes["after close"], lasting) == []
    assert unlisted(changes["after restored fit"], lasting + until_close) == []
    assert unlisted(changes["after fit"], lasting + until_close) == []
    assert unlisted(changes["in fit"], [*table]) == []
    # The snapshots do detect changes of each kind.
    known = {"patches.py", "warnings.showwarning", "SIGTERM", "GRPC_ENABLE_FORK_SUPPORT"}
    assert known <= {*changes["after fit"]}


def test_the_table_lists_all_effects_of_a_restored_and_a_new_fit(tmp_path):
    run_job("process_effects.py", tmp_path, workers=2, statuses={"worker 0": 143, "worker 1": 143})
    # Only the second job starts without the fork server, which changes the script's fingerprint.
    accepting = {"TF_SYNCDIST_ACCEPT_BACKUPS": "1"}
    restored = run_job("process_effects.py", tmp_path, workers=2, environment=accepting)
    assert "already complete" in restored.logs["worker 0"]
    for changes in restored.results.values():
        assert changes["in fit"]
        check(changes)
