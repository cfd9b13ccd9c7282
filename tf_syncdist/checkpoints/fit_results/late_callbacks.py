"""Keeps the callbacks of a late worker from pairing one epoch's logs with another's weights.

A worker that has restored a later state skips steps, and with them `on_epoch_end`. The state of all
callbacks, the logs and the name of the job's checkpoint arrive with the variables. The worker
adopts them once it has caught up, and writes the files that it owes when that epoch ends.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras

from tf_syncdist.checkpoints import callback_state
from tf_syncdist.checkpoints.fit_results import log_replay
from tf_syncdist.checkpoints.fit_results.model_saves import ModelSaves
from tf_syncdist.checkpoints.job_backups import JobBackups
from tf_syncdist.checkpoints.training_state import Gaps, ScriptState, TrainingState
from tf_syncdist.errors import ResultUnavailableError
from tf_syncdist.tf_internals import overriding, saving_adapter
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

_KEEPS_BEST = (keras.callbacks.EarlyStopping, keras.callbacks.ModelCheckpoint)
# After a missed epoch, these would decide wrongly or leave a gap until they have a peer's state.
_NEEDS_ALL_EPOCHS = (*_KEEPS_BEST, keras.callbacks.ReduceLROnPlateau, keras.callbacks.CSVLogger)
_LOG_FIELDS = ("logs", "columns", "first_rows")

# Copies of the callbacks' state that no peer has requested take at most this fraction of the time,
# unless each takes less than these seconds.
_MAX_COPY_FRACTION, _CHEAP_COPY_SECONDS = 0.01, 0.002


class LateCallbacks:
    """The state of the callbacks of one `fit`, or of the tracked objects of a loop.

    Attributes:
        saves: The last decisions of `ModelCheckpoint`.
        logs: By epoch, the logs that this worker has seen or received.
        columns: By `CSVLogger` file, the keys of the logs that it lists.
        first_rows: By `CSVLogger` file, how many rows it had before this training.
        complete_logs: Rewrites this worker's `CSVLogger` files; takes the epoch that ends next.
        backups: The checkpoints of this training, if it has any.
        replays_logs: Whether the script's callbacks get the logs that they have missed.
        lacks_state: Whether they have missed epochs, and have not received a peer's state since.
    """

    def __init__(self, worker: Worker, state: TrainingState) -> None:
        self.saves = ModelSaves(state.trainee)
        self.logs: dict[int, dict[str, Any]] = {}
        self.columns: dict[str, list[str]] = {}
        self.first_rows: dict[str, int] = {}
        self.complete_logs: Callable[[int], None] = lambda epoch: None
        self.backups: JobBackups | None = None
        self._worker, self._state, self._trainee = worker, state, state.trainee
        self.lacks_state = self._is_late = self._owes_files = False
        self._next_copy_at = 0.0
        self.replays_logs = True
        self._muting = contextlib.ExitStack()
        # The epochs that Keras' stateful callbacks have skipped, and those that the others saw.
        self._skipped: set[int] = set()
        self._seen: set[int] = set()
        # For callbacks that no peer has: a missed epoch that was the best one at the time.
        self._missed_best: dict[str, int] = {}

    def begin(self, is_late: bool) -> None:
        """Records whether the callbacks have missed steps, because the job began without them."""
        self._is_late = is_late
        if self._worker.has_rounds:
            self.lacks_state = is_late
            is_missing = is_late or self._worker.has_lost_state
            self._worker.controller.state.record_script_state(is_missing)

    # `ScriptStore`.

    @property
    def is_cheap_to_read(self) -> bool:
        return time.monotonic() >= self._next_copy_at

    def read_for_peer(self) -> dict[str, Any] | None:
        if self.lacks_state:
            return None
        began = time.monotonic()
        try:
            state = self.read(is_for_transfer=True)
        except Exception as error:  # noqa: BLE001 - this worker's own training must not suffer
            self._worker.say_once(
                f"the state of the callbacks cannot be read ({error}). Training is not affected, "
                "but a restarted worker will lack that state"
            )
            return None
        if (seconds := time.monotonic() - began) > _CHEAP_COPY_SECONDS:
            self._next_copy_at = began + seconds / _MAX_COPY_FRACTION
        return state | {"backup": self.backups and self.backups.newest_name}

    def restore_from_peer(self, state: Mapping[str, Any]) -> None:
        if self.backups is not None and state["backup"] is not None:
            self.backups.inherit(*state["backup"])
        self.restore(state)

    def _adopt(self, script: ScriptState) -> Gaps:
        gaps = self._state.restore(script, has_all_steps=not self._is_late)
        if not (self._is_late and self._worker.has_rounds):
            return gaps
        gaps.attributes.update(self._state.unknown_writers(script))
        affects_training = self._state.affects_training(gaps)
        self._worker.has_lost_state |= affects_training
        self._worker.controller.state.record_script_state(self._worker.has_lost_state)
        if gaps.record_if_new():
            follows = ", and follows the other workers' learning rate" if affects_training else ""
            self._worker.say_once(
                f"worker {self._worker.role.task_index} has rejoined the job{follows}, but could "
                f"not restore {gaps.describe()}",
                is_common=False,
            )
        return gaps

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, callbacks: Sequence[Any]) -> Iterator[None]:
        """Skips `on_epoch_end` of those `callbacks` that would see other weights or stale state."""
        controller, muted = self._worker.controller, []
        self.lacks_state |= controller.step.is_ahead
        if controller.step.is_ahead and not controller.state.catches_up_in_hook:
            muted = list(callbacks)
            controller.notices.say_once(
                f"worker {self._worker.role.task_index} skips the callbacks at the end of the "
                "epochs that it has missed. It gets their state, the history and the last "
                "`ModelCheckpoint` from a peer; other output of those epochs is not written",
                is_common=False,
            )
        elif self.lacks_state:
            self._seen.add(epoch)
            muted = [callback for callback in callbacks if isinstance(callback, _NEEDS_ALL_EPOCHS)]
        if self.lacks_state:
            self._skipped.add(epoch)
        else:
            self._write_owed_files(epoch)
        with self._muting as stack:
            for callback in muted:
                stack.enter_context(overriding.changed(callback, {"on_epoch_end": lambda *_: None}))
            yield
        if not self.lacks_state:
            self._write_owed_files(epoch + 1)

    def _write_owed_files(self, next_epoch: int) -> None:
        """Is not a part of `restore`, because a peer's state may arrive within a step."""
        if self._owes_files:
            self._owes_files = False
            self.saves.write_due()
            self.complete_logs(next_epoch)

    def record_epoch(self, epoch: int, logs: Mapping[str, Any] | None) -> None:
        if not self.lacks_state and (epoch in self._seen or epoch not in self._skipped):
            self.logs[epoch] = callback_state.storable(logs)
            for logger in self._trainee.callbacks():
                if isinstance(logger, keras.callbacks.CSVLogger) and logger.keys:
                    self.columns[logger.filename] = logger.keys

    def read_logs(self) -> dict[str, Any]:
        return {name: dict(getattr(self, name)) for name in _LOG_FIELDS}

    def restore_logs(self, stored: Mapping[str, Any]) -> None:
        """Adds the result of another process' `read_logs`, whose fields are optional."""
        self.logs = stored.get("logs", {}) | self.logs
        self.columns = stored.get("columns", {}) | self.columns
        self.first_rows |= stored.get("first_rows", {})

    def read(self, is_for_transfer: bool = False) -> dict[str, Any]:
        script = self._state.read(is_for_transfer)._asdict()
        return {"script": script, "saves": self.saves.read(), **self.read_logs()}

    def restore(self, received: Mapping[str, Any]) -> Gaps:
        """Adopts the result of a peer's `read`, and returns the values that it has not restored."""
        self._muting.close()
        missed = {epoch: logs for epoch, logs in received["logs"].items() if epoch not in self.logs}
        self.restore_logs(received)
        if self.replays_logs:
            self._replay_logs({e: logs for e, logs in missed.items() if e not in self._seen})
        script = ScriptState(**received["script"])
        gaps = self._adopt(script)
        self.saves.restore(received["saves"])
        for key, callback in callback_state.stateful(self._trainee.callbacks()):
            if key not in script.callbacks and isinstance(callback, _KEEPS_BEST):
                self._replay_decisions(key, callback, missed)
        self.lacks_state, self._owes_files = False, True
        return gaps

    def _replay_logs(self, logs: Mapping[int, Any]) -> None:
        for name in log_replay.replay(self._trainee.callbacks(), logs):
            self._worker.say_once(
                f"`{name}.on_epoch_end` is not called for restored epochs, because it may need "
                "their weights or batches. Its attributes are restored. That is harmless unless "
                "it changes other objects; if it does, give it `get_backup_state`",
                is_common=False,
            )

    def _replay_decisions(self, key: str, callback: Any, missed: Mapping[int, Any]) -> None:
        """Shows the missed logs to a callback that only this worker has, without saving."""
        is_checkpoint = isinstance(callback, keras.callbacks.ModelCheckpoint)
        improved = None
        with saving_adapter.without_saving(callback) if is_checkpoint else contextlib.nullcontext():
            for epoch, logs in sorted(missed.items()):
                previous = callback.best if is_checkpoint else None
                callback.on_epoch_end(epoch, dict(logs))
                if is_checkpoint and callback.save_best_only and callback.best != previous:
                    improved = epoch
        # A result is restored after Keras' `fit` has returned, when `saves` no longer records.
        best = self._best_epoch(key, callback) if improved is None else improved
        if best is not None and best in missed:
            self._missed_best[key] = best
            self.saves.forget(key)

    def _best_epoch(self, key: str, callback: Any) -> int | None:
        if isinstance(callback, keras.callbacks.ModelCheckpoint):
            return self.saves.last_epoch(key)
        return callback.best_epoch if callback.restore_best_weights else None

    def check_best_model(self) -> None:
        """Raises a `ResultUnavailableError` if no worker has kept the model of the best epoch."""
        for key, callback in callback_state.stateful(self._trainee.callbacks()):
            epoch = self._missed_best.get(key)
            if epoch is None or self._best_epoch(key, callback) not in (None, epoch):
                continue
            problem = (
                f"Only worker {self._worker.role.task_index} has the callback "
                f"`{type(callback).__name__}`, and this process missed epoch {epoch + 1}, whose "
                "model it had to keep."
            )
            remedy = "Pass the callback on all workers; only the chief writes its files"
            if epoch in self._skipped or isinstance(callback, keras.callbacks.EarlyStopping):
                raise ResultUnavailableError(f"{problem} {remedy}.")
            say(f"{problem} The file is outdated unless an earlier process wrote it. {remedy}")
