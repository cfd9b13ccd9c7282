"""Remembers what each `ModelCheckpoint` has last saved, so that any worker can write that file.

The chief may be lost or catching up at the best epoch. All workers make the same decisions, and
keep the variables of the last positive one. Reading them copies nothing until the next update.
"""

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.training.checkpoints import callback_state
from tf_syncdist.training.checkpoints.checkpointer import Trainee
from tf_syncdist.training.results import private_copies
from tf_syncdist.training.tf_internals import adapter, variables


@dataclasses.dataclass
class _Save:
    """A decision to save. `is_due` holds until this worker has written the file."""

    epoch: int
    batch: int | None
    logs: dict[str, Any]
    values: list[np.ndarray]
    is_due: bool = True


class ModelSaves:
    """The last saves of one `fit`.

    Attributes:
        silenced: The callbacks whose files another worker writes.
    """

    def __init__(self, trainee: Trainee) -> None:
        self.silenced: Collection[Any] = ()
        self._trainee = trainee
        self._callbacks = {
            key: callback
            for key, callback in callback_state.stateful(trainee.callbacks())
            if isinstance(callback, keras.callbacks.ModelCheckpoint)
        }
        self._saves: dict[str, _Save] = {}

    @contextlib.contextmanager
    def recording(self, warn: Callable[[str], None]) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for key, callback in self._callbacks.items():
                if private_copies.exists(callback.filepath):
                    warn(
                        f"several `fit` calls write {callback.filepath!r}, and a worker was late "
                        "or restarted. That is harmless if the script reads the file with Keras, "
                        "`shutil.copy`, `shutil.move` or `os.rename`. Other readers may get "
                        "another call's model; if there are any, give each call its own file name"
                    )
                private_copies.drop(callback.filepath)
                decide = getattr(callback, adapter.DECIDE_CHECKPOINT)
                record = functools.partial(self._decide, key, decide)
                stack.enter_context(adapter.changed(callback, {adapter.DECIDE_CHECKPOINT: record}))
            yield

    def _decide(
        self, key: str, decide: Callable, epoch: int, batch: int | None, logs: Any, path: str
    ) -> bool:
        saves = decide(epoch, batch, logs, path)
        if saves:
            private_copies.drop(path)
            values, is_due = variables.read(self._variables), self._callbacks[key] in self.silenced
            self._saves[key] = _Save(epoch, batch, callback_state.storable(logs), values, is_due)
        return bool(saves)

    @property
    def _variables(self) -> list[tf.Variable]:
        found = (variable.value for variable in self._trainee.variables({}))
        return variables.synchronized(found)

    def last_epoch(self, key: str) -> int | None:
        return self._saves[key].epoch if key in self._saves else None

    def forget(self, key: str) -> None:
        self._saves.pop(key, None)

    def read(self) -> dict[str, tuple]:
        return {key: (s.epoch, s.batch, s.logs, s.values) for key, s in self._saves.items()}

    def restore(self, saves: Mapping[str, tuple]) -> None:
        for key in saves.keys() & self._callbacks.keys():
            own, received = self._saves.get(key), _Save(*saves[key])
            if own is None or (own.epoch, own.batch) != (received.epoch, received.batch):
                self._saves[key] = received

    def write_due(self, replaces_chief: bool = False) -> None:
        """Writes the files that this worker owes, or else those that the chief owes."""
        for callback, save, path in self._due():
            private_copies.drop(path)
            if (callback in self.silenced) == replaces_chief:
                self._write(callback, save, path)

    def write_numbered(self) -> None:
        """Writes an absent chief's files whose names differ between epochs.

        The chief would never make up for those. Any other file waits for the end of `fit`, because
        a chief that is only slow could overwrite it with an earlier epoch.
        """
        for callback, save, path in self._due():
            if path != callback.filepath:
                self._write(callback, save, path)

    def write_for_replay(self, is_up_to_date: Callable[[str], bool]) -> None:
        """Lets a script load the files of a restored `fit`, without disturbing a later `fit`.

        Args:
            is_up_to_date: Returns whether the worker that completed the `fit` wrote to this path.
        """
        for callback, save, path in self._due():
            private_copies.drop(path)
            if not (is_up_to_date(path) and tf.io.gfile.exists(path)):
                self._write(callback, save, path)
            self._write(callback, save, private_copies.create(path))

    def write_private_copies(self) -> None:
        for key, save in self._saves.items():
            self._write(self._callbacks[key], save, private_copies.create(self._path_of(key)))

    def read_earlier_files(self) -> dict[str, bytes]:
        """Returns the files that were last written before this call, as by a preempted job."""
        found = {}
        for key in self._callbacks.keys() - self._saves.keys():
            with contextlib.suppress(OSError):
                found[key] = Path(self._callbacks[key].filepath).read_bytes()
        return found

    def restore_earlier_files(self, files: Mapping[str, bytes]) -> None:
        for key in files.keys() & self._callbacks.keys():
            Path(private_copies.create(self._callbacks[key].filepath)).write_bytes(files[key])

    @property
    def paths(self) -> list[str]:
        return [self._path_of(key) for key in self._saves]

    def _path_of(self, key: str) -> str:
        save = self._saves[key]
        return adapter.checkpoint_path(self._callbacks[key], save.epoch, save.batch, save.logs)

    def _due(self) -> list[tuple[Any, _Save, str]]:
        due = ((key, save) for key, save in self._saves.items() if save.is_due)
        return [(self._callbacks[key], save, self._path_of(key)) for key, save in due]

    def _write(self, callback: keras.callbacks.ModelCheckpoint, save: _Save, path: str) -> None:
        model, saved = callback.model, self._variables
        current = variables.read(saved)
        variables.assign(saved, save.values)
        try:
            tf.io.gfile.makedirs(os.path.dirname(path) or ".")
            (model.save_weights if callback.save_weights_only else model.save)(path)
        finally:
            variables.assign(saved, current)
        save.is_due = False
