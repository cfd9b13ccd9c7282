"""The result file: one row per job, saved after each job so that a measurement can resume."""

from __future__ import annotations

import json
import pathlib
from collections.abc import Iterable
from typing import Any

Row = dict[str, Any]


def select(rows: Iterable[Row], **fields: Any) -> list[Row]:
    """Returns the rows that have the given field values."""
    return [row for row in rows if all(row.get(name) == value for name, value in fields.items())]


class Results:
    """The rows of a JSON file; with `path=None`, they are only kept in memory."""

    def __init__(self, path: str | None) -> None:
        self._path = pathlib.Path(path) if path else None
        self.rows: list[Row] = []
        if self._path and self._path.exists():
            self.rows = json.loads(self._path.read_text())

    def require_settings(self, benchmark: str, settings: Row) -> None:
        """Exits if resuming would mix a benchmark's rows that have different settings."""
        rows = select(self.rows, benchmark=benchmark)
        if rows != select(rows, **settings):
            raise SystemExit(
                f"--json_out can only resume a measurement with the same settings, but "
                f"{self._path} has others. Received: {settings}. Use a new file."
            )

    def discard(self, **fields: Any) -> None:
        """Removes the matching rows. The file changes with the next `put`."""
        self.rows = [row for row in self.rows if not select([row], **fields)]

    def put(self, key: Row, row: Row) -> None:
        """Adds or replaces the row with the fields in `key`, and saves the file atomically."""
        self.discard(**key)
        self.rows.append({"benchmark": "time_to_accuracy", **row, **key})
        if self._path:
            temporary = self._path.with_name(f"{self._path.name}.tmp")
            temporary.write_text("[\n" + ",\n".join(map(json.dumps, self.rows)) + "\n]\n")
            temporary.replace(self._path)
