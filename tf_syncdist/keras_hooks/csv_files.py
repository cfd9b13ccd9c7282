"""Rewrites the files of `CSVLogger` from a training's logs, after a resume or missed epochs."""

import contextlib
import csv
import io
import os
import sys
from collections.abc import Iterable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.fit_results.late_callbacks import LateCallbacks
from tf_syncdist.keras_hooks import csv_rows
from tf_syncdist.keras_hooks.csv_rows import Row

# By file, the number of rows up to the end of a restored `fit`. The next call begins there.
_restored_rows: dict[str, int] = {}


class CsvFiles:
    """The `CSVLogger` files of one `fit`. Create it before Keras opens them."""

    def __init__(self, callbacks: Iterable[Any], state: LateCallbacks) -> None:
        self._loggers = [c for c in callbacks if isinstance(c, keras.callbacks.CSVLogger)]
        self._state = state
        for name in {logger.filename for logger in self._loggers if logger.append}:
            rows = len(_read(name).splitlines()[1:])
            state.first_rows[name] = _restored_rows.pop(name, rows)

    def complete(self, next_epoch: int, replaces_chief: bool = False) -> None:
        """Lists each epoch before `next_epoch` once, in this worker's files or else the chief's."""
        for logger in self._loggers:
            if (logger in self._state.saves.silenced) == replaces_chief:
                self._rewrite(logger, next_epoch, is_last=True)

    def restore(self) -> None:
        """The same for a call that this process has not trained, and that others may follow."""
        for logger in self._loggers:
            if logger not in self._state.saves.silenced and self._state.logs:
                merged = self._rewrite(logger, sys.maxsize, is_last=False)
                own = [row for row in merged.own if row.epoch <= max(self._state.logs)]
                _restored_rows[logger.filename] = len(merged.before) + len(own)

    def _rewrite(self, logger: Any, next_epoch: int, is_last: bool) -> csv_rows.Merged:
        name, old = logger.filename, _read(logger.filename)
        keys, (header, *own_lines) = self._format(logger)
        lines = old.splitlines(keepends=True)
        if lines:
            old_header = lines.pop(0)
            header = old_header if logger.append else header
        found, known = ([_parse(t, keys, logger.sep) for t in each] for each in (lines, own_lines))
        start = self._state.first_rows.get(name, 0)
        merged = csv_rows.merge(found, known, start, next_epoch, is_last)
        rows = [*merged.before, *merged.own, *merged.after] if logger.append else merged.own
        if not known and rows == found:
            return merged
        file = logger.csv_file
        is_open = file is not None and not getattr(file, "closed", False)
        is_writing = is_open and is_last and logger not in self._state.saves.silenced
        if is_writing:
            logger.csv_file.close()
        _replace(name, old, header + "".join(row.text for row in rows))
        if is_writing:
            logger.csv_file = _open(name, "a")
            logger.keys, logger.writer = keys or None, None
            if known:
                # Keras would write another header when it creates the writer.
                fields = ["epoch", *keys]
                logger.writer = csv.DictWriter(logger.csv_file, fields, delimiter=logger.sep)
        return merged

    def _format(self, logger: Any) -> tuple[list[str], list[str]]:
        """Returns the columns, and the header and rows as Keras writes them."""
        scratch = keras.callbacks.CSVLogger(logger.filename, logger.sep)
        scratch.csv_file = text = io.StringIO()
        # The logs may contain keys that a later callback has added.
        scratch.keys = self._state.columns.get(logger.filename)
        for epoch, logs in sorted(self._state.logs.items()):
            scratch.on_epoch_end(epoch, logs)
        return scratch.keys or [], text.getvalue().splitlines(keepends=True) or [""]


def _parse(line: str, keys: list[str], separator: str) -> Row:
    cells = next(csv.reader([line], delimiter=separator)) or [""]
    # Other values, such as times, may differ between workers.
    values = cells[1:][keys.index("loss") :][:1] if "loss" in keys else cells[1:]
    return Row(int(cells[0]) if cells[0].isdecimal() else -1, (cells[0], *values), line)


def _open(name: str, mode: str) -> Any:
    if "://" in name:
        return _RemoteFile(name, mode)
    return open(name, mode, newline="", errors="surrogateescape")


class _RemoteFile(tf.io.gfile.GFile):
    """Adds the attribute that Keras reads."""

    closed = False

    def close(self) -> None:
        super().close()
        self.closed = True


def _read(name: str) -> str:
    # A pipe or a terminal cannot be read back.
    if "://" in name or os.path.isfile(name):
        with contextlib.suppress(OSError, tf.errors.OpError), _open(name, "r") as file:
            return file.read()
    return ""


def _replace(name: str, old: str, new: str) -> None:
    """Keeps the common beginning in place, so that a kill cannot lose other trainings' rows."""
    if old == new:
        return
    kept = "" if "://" in name else os.path.commonprefix([old, new])
    tf.io.gfile.makedirs(os.path.dirname(name) or ".")
    with _open(name, "a" if kept else "w") as file:
        if kept:
            file.truncate(len(kept.encode(file.encoding, file.errors)))
        file.write(new[len(kept) :])
