"""Remembers what each `ModelCheckpoint` has last saved, so that its file can be written again.

The chief may be lost or catching up at the best epoch, and a resumed script may have removed or
overwritten the file. All workers make the same decisions, and keep the variables of the last
positive one. On a CPU, reading them copies nothing until the next update. A GPU's variables are
copied to the host, because a second model and optimizer might not fit on the device.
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

from tf_syncdist.checkpoints import callback_state
from tf_syncdist.checkpoints.fit_results import displaced_files, private_copies
from tf_syncdist.checkpoints.model_saving.staging import staged
from tf_syncdist.checkpoints.trainee import Trainee
from tf_syncdist.tf_internals import overriding, saving_adapter, variables
from tf_syncdist.tf_internals.number_variables import MirroredNumber


@dataclasses.dataclass
class _Save:
    """A decision to save.

    Attributes:
        values: The variables; or the file itself, if a checkpoint has lacked them.
        is_due: Whether this worker has yet to write the file.
        is_copied: Whether it has written a private copy.
    """

    epoch: int
    batch: int | None
    logs: dict[str, Any]
    values: list[np.ndarray] | bytes
    is_due: bool = True
    is_copied: bool = False


class ModelSaves:
    """The last saves of one `fit`.

    Attributes:
        silenced: The callbacks whose files another worker writes.
        reused: The callbacks whose paths worker 0 has also used in an earlier call, at which it may
            still be. Another worker writes those only as the chief; see `private_copies.py`.
    """

    def __init__(self, trainee: Trainee) -> None:
        self.silenced: Collection[Any] = ()
        self.reused: Collection[Any] = ()
        self._trainee = trainee
        self._callbacks = {
            key: callback
            for key, callback in callback_state.stateful(trainee.callbacks())
            if isinstance(callback, keras.callbacks.ModelCheckpoint)
        }
        self._saves: dict[str, _Save] = {}
        self._has_resumed = False

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for key, callback in self._callbacks.items():
                decide = getattr(callback, saving_adapter.DECIDE_CHECKPOINT)
                record = functools.partial(self._decide, key, decide)
                stack.enter_context(
                    overriding.changed(callback, {saving_adapter.DECIDE_CHECKPOINT: record})
                )
            yield
        for key, save in self._saves.items():
            if self._has_resumed and isinstance(save.values, bytes):
                displaced_files.discard(self._path_of(key))

    def _decide(
        self, key: str, decide: Callable, epoch: int, batch: int | None, logs: Any, path: str
    ) -> bool:
        """Records a callback's decision, and returns whether Keras must write the file."""
        if not decide(epoch, batch, logs, path):
            return False
        callback = self._callbacks[key]
        private_copies.drop(path)
        displaced_files.discard(path)
        values, is_due = self._read_variables(), callback in self.silenced
        self._saves[key] = _Save(epoch, batch, callback_state.storable(logs), values, is_due)
        if callback in self.reused and not is_due:
            self._write_shared(key)
            return False
        return True

    def _read_variables(self) -> list[np.ndarray]:
        saved = self._variables
        for variable in saved:
            if isinstance(variable, MirroredNumber):
                # An asynchronous worker fetches the shared model only when a variable is used.
                variable.on_use(variable)
        return variables.read(saved)

    @property
    def _variables(self) -> list[tf.Variable]:
        found = (variable.value for variable in self._trainee.variables({}))
        return variables.synchronized(found)

    def last_epoch(self, key: str) -> int | None:
        return self._saves[key].epoch if key in self._saves else None

    def forget(self, key: str) -> None:
        self._saves.pop(key, None)

    @property
    def paths(self) -> list[str]:
        return [*map(self._path_of, self._saves)]

    @property
    def reused_paths(self) -> list[str]:
        return [self._path_of(key) for key in self._saves if self._callbacks[key] in self.reused]

    # Transfers and checkpoints.

    def read(self) -> dict[str, tuple | None]:
        """Returns the last save of each callback; `None` if it has saved nothing."""
        saves = {key: (s.epoch, s.batch, s.logs, s.values) for key, s in self._saves.items()}
        return dict.fromkeys(self._callbacks) | saves

    def restore(self, saves: Mapping[str, tuple | None]) -> None:
        for key in saves.keys() & self._callbacks.keys():
            if (stored := saves[key]) is None:
                continue
            own, received = self._saves.get(key), _Save(*stored)
            if own is None or (own.epoch, own.batch) != (received.epoch, received.batch):
                self._saves[key] = received

    def resume(self, saves: Mapping[str, tuple | None], warn: Callable[[str], None]) -> None:
        """Writes the files as they were at a checkpoint. Call it after restoring the callbacks."""
        self._has_resumed = True
        self.restore(saves)
        # A save may be unknown, as in the copy of a worker without callbacks.
        for key in self._callbacks.keys() - saves.keys():
            callback = self._callbacks[key]
            has_saved = callback.best is not None and np.isfinite(callback.best)
            if "{" in callback.filepath or "://" in callback.filepath:
                continue
            if (content := displaced_files.read_original(callback.filepath)) is not None:
                if has_saved:
                    self._saves.setdefault(key, _Save(-1, None, {}, content))
            elif has_saved and callback.save_best_only:
                callback.best = None
                warn(
                    f"the backup lacks the best model so far, and {callback.filepath!r} no longer "
                    "holds it. `ModelCheckpoint` chooses among the remaining epochs"
                )
        self.write_due()

    # Writing.

    def write_due(self, replaces_chief: bool = False) -> None:
        """Writes the files that this worker owes, or else those that the chief owes."""
        for key, save in self._saves.items():
            if save.is_due and (self._callbacks[key] in self.silenced) == replaces_chief:
                self._write_shared(key)
            elif save.is_due and not save.is_copied:
                private_copies.drop(self._path_of(key))

    def write_restored(self, spares_files: bool) -> None:
        """Like `write_due`, for a call that was not trained; see `displaced_files.py`."""
        for key, save in self._saves.items():
            if save.is_due and self._callbacks[key] not in self.silenced:
                displaced_files.before_overwriting(self._path_of(key), spares_files)
        self.write_due()

    def write_numbered(self) -> None:
        """Writes an absent chief's files whose names differ between epochs.

        The chief would never make up for those. Any other file waits for the end of `fit`, because
        a chief that is only slow could overwrite it with an earlier epoch.
        """
        for key, save in self._saves.items():
            if save.is_due and self._path_of(key) != self._callbacks[key].filepath:
                self._write(key, self._path_of(key))
                save.is_due = False

    def write_private_copies(
        self, paths: Collection[str], is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        for key, save in self._saves.items():
            if not save.is_copied and (path := self._path_of(key)) in paths:
                self._write(key, private_copies.create(path, is_needed))
                save.is_copied = True

    def _write_shared(self, key: str) -> None:
        path, callback = self._path_of(key), self._callbacks[key]
        if callback in self.reused and path == callback.filepath:
            self.write_private_copies([path])
        else:
            self._write(key, path)
        self._saves[key].is_due = False

    def _path_of(self, key: str) -> str:
        save = self._saves[key]
        return saving_adapter.checkpoint_path(
            self._callbacks[key], save.epoch, save.batch, save.logs
        )

    def _write(self, key: str, path: str) -> None:
        callback, values = self._callbacks[key], self._saves[key].values
        tf.io.gfile.makedirs(os.path.dirname(path) or ".")
        if isinstance(values, bytes):
            with staged(path, creates_parents=False) as target:
                Path(target).write_bytes(values)
            return
        model = callback.model
        with _holding(self._variables, values):
            (model.save_weights if callback.save_weights_only else model.save)(path)


@contextlib.contextmanager
def _holding(saved: list[tf.Variable], values: list[np.ndarray]) -> Iterator[None]:
    """Assigns `values` for the duration of the context. Unchanged ones are not copied to a GPU."""
    with contextlib.ExitStack() as stack:
        for variable, value in zip(saved, values, strict=True):
            (current,) = variables.read([variable])
            if not np.array_equal(_bytes_of(current), _bytes_of(value)):
                stack.callback(variables.assign, [variable], [current])
                variables.assign([variable], [value])
        yield


def _bytes_of(value: np.ndarray) -> np.ndarray:
    return np.ravel(value).view(np.uint8)
