"""Keeps the callbacks of a late worker from pairing one epoch's logs with another's weights.

A worker that has restored a later state skips steps, and with them `on_epoch_end`. The state of the
script's own callbacks arrives with the variables. Once the worker has caught up, it also receives
the logs and the state of Keras' callbacks, and writes the files that it owes.
"""

import contextlib
import csv
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints import callback_state
from tf_syncdist.checkpoints.checkpoint_team import CheckpointTeam
from tf_syncdist.checkpoints.fit_results import log_replay
from tf_syncdist.checkpoints.fit_results.model_saves import ModelSaves
from tf_syncdist.checkpoints.training_state import Gaps, ScriptState, TrainingState
from tf_syncdist.errors import ResultUnavailableError
from tf_syncdist.tf_internals import adapter
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

_KEEPS_BEST = (keras.callbacks.EarlyStopping, keras.callbacks.ModelCheckpoint)
# After a missed epoch, these would decide wrongly or leave a gap until they have a peer's state.
_NEEDS_ALL_EPOCHS = (*_KEEPS_BEST, keras.callbacks.ReduceLROnPlateau, keras.callbacks.CSVLogger)

# Copies of the callbacks' state that no peer has requested take at most this fraction of the time,
# unless each takes less than these seconds.
_MAX_COPY_FRACTION, _CHEAP_COPY_SECONDS = 0.01, 0.002


class LateCallbacks:
    """The state of the callbacks of one `fit`, or of the tracked objects of a loop.

    Attributes:
        saves: The last decisions of `ModelCheckpoint`.
        logs: By epoch, the logs that this worker has seen or received.
        replays_logs: Whether the script's callbacks get the logs that they have missed.
    """

    def __init__(self, worker: Worker, state: TrainingState) -> None:
        self.saves = ModelSaves(state.trainee)
        self.logs: dict[int, dict[str, Any]] = {}
        self._worker, self._state, self._trainee = worker, state, state.trainee
        self._is_late = False
        self._next_copy_at = 0.0
        self.replays_logs = True
        self._columns: dict[str, list[str]] = {}
        # The epochs that Keras' stateful callbacks have skipped, and those that the others saw.
        self._skipped: set[int] = set()
        self._seen: set[int] = set()
        # For callbacks that no peer has: a missed epoch that was the best one at the time.
        self._missed_best: dict[str, int] = {}

    @property
    def lacks_state(self) -> bool:
        return self._worker.has_rounds and self._worker.epochs.lacks_callback_state

    @lacks_state.setter
    def lacks_state(self, lacks: bool) -> None:
        if self._worker.has_rounds:
            self._worker.epochs.lacks_callback_state = lacks

    def begin(self, is_late: bool) -> None:
        """Records whether the callbacks have missed steps, because the job began without them."""
        self.lacks_state = self._is_late = is_late
        if self._worker.has_rounds:
            self._worker.controller.state.lacks_script_state = (
                is_late or self._worker.has_lost_state
            )

    # `ScriptStore`.

    @property
    def is_cheap_to_read(self) -> bool:
        return time.monotonic() >= self._next_copy_at

    def read_for_peer(self) -> dict[str, Any] | None:
        began = time.monotonic()
        try:
            state = self._state.read(is_for_transfer=True)
        except Exception as error:  # noqa: BLE001 - this worker's own training must not suffer
            self._worker.say_once(
                f"the state of the callbacks cannot be read ({error}). Training is not affected, "
                "but a restarted worker will lack that state"
            )
            return None
        if (seconds := time.monotonic() - began) > _CHEAP_COPY_SECONDS:
            self._next_copy_at = began + seconds / _MAX_COPY_FRACTION
        return state._asdict()

    def restore_from_peer(self, state: Mapping[str, Any]) -> None:
        self._adopt(ScriptState(**state))

    def _adopt(self, script: ScriptState) -> Gaps:
        gaps = self._state.restore(script, has_all_steps=not self._is_late)
        if not (self._is_late and self._worker.has_rounds):
            return gaps
        gaps.attributes.update(self._state.unknown_writers(script))
        affects_training = self._state.affects_training(gaps)
        self._worker.has_lost_state |= affects_training
        self._worker.controller.state.lacks_script_state = self._worker.has_lost_state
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
        if controller.is_ahead:
            self.lacks_state, muted = True, list(callbacks)
            controller.say_once(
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
        with contextlib.ExitStack() as stack:
            for callback in muted:
                stack.enter_context(adapter.changed(callback, {"on_epoch_end": lambda *_: None}))
            yield

    def record_epoch(self, epoch: int, logs: Mapping[str, Any] | None) -> None:
        if not self.lacks_state:
            self.logs[epoch] = callback_state.storable(logs)
            self._columns |= {one.filename: one.keys for one in self._loggers if one.keys}

    def share(self, team: CheckpointTeam) -> None:
        """Sends the state to the workers that lack it. All workers must call it."""
        epochs, is_ahead = self._worker.epochs, self._worker.controller.is_ahead
        received = team.broadcast(None if self.lacks_state or is_ahead else self.read())
        epochs.any_lacks_callback_state = False
        if is_ahead or not self.lacks_state:
            return
        if received is not None:
            self.restore(received, is_training=True)
            self.saves.write_due()
        elif not self._has_peer_with_state:
            say(
                "no worker has seen all epochs of this `fit`, so its history is incomplete, and "
                "callbacks choose the best model among the remaining epochs"
            )
            self.lacks_state = False

    @property
    def _has_peer_with_state(self) -> bool:
        """Whether a peer may be ahead of this worker, rather than lack the state as well."""
        return not self._worker.session.job_state.members <= set(self._worker.epochs.present)

    def read(self) -> dict[str, Any]:
        return {
            "script": self._state.read()._asdict(),
            "saves": self.saves.read(),
            "logs": dict(self.logs),
            "columns": dict(self._columns),
        }

    def restore(self, received: Mapping[str, Any], is_training: bool) -> Gaps:
        """Adopts the result of a peer's `read`, and returns the values that it has not restored.

        Args:
            received: That result.
            is_training: Whether this worker takes part in the `fit`, and so owes output.
        """
        callbacks = self._trainee.callbacks()
        missed = {epoch: logs for epoch, logs in received["logs"].items() if epoch not in self.logs}
        self.logs |= missed
        self._columns |= received["columns"]
        if self.replays_logs:
            self._replay_logs({e: logs for e, logs in missed.items() if e not in self._seen})
        script = ScriptState(**received["script"])
        gaps = self._adopt(script)
        self.saves.restore(received["saves"])
        for key, callback in callback_state.stateful(callbacks):
            if key not in script.callbacks and isinstance(callback, _KEEPS_BEST):
                self._replay_decisions(key, callback, missed)
        if is_training and missed:
            self.complete_logs(replaces_chief=False)
        self.lacks_state = False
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
        with adapter.without_saving(callback) if is_checkpoint else contextlib.nullcontext():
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

    def complete_logs(self, replaces_chief: bool) -> None:
        """Appends the missing rows to this worker's `CSVLogger` files, or else to the chief's."""
        for logger in self._loggers:
            if (logger in self.saves.silenced) == replaces_chief:
                self._append_rows(logger)

    def remove_duplicate_rows(self) -> None:
        """Keeps one of the `CSVLogger` rows that both this worker and its stand-in have written."""
        for logger in self._loggers:
            rows, unique = _rows_of(logger), {}
            for position, row in enumerate(rows):
                is_of_other_fit = row[0].isdecimal() and int(row[0]) not in self.logs
                unique[position if is_of_other_fit else tuple(row)] = row
            if len(unique) < len(rows):
                with tf.io.gfile.GFile(logger.filename, "w") as file:
                    csv.writer(file, delimiter=logger.sep).writerows(unique.values())

    @property
    def _loggers(self) -> list[keras.callbacks.CSVLogger]:
        return [c for c in self._trainee.callbacks() if isinstance(c, keras.callbacks.CSVLogger)]

    def _append_rows(self, logger: keras.callbacks.CSVLogger) -> None:
        rows, is_closed = _rows_of(logger), logger.csv_file.closed
        last = int(rows[-1][0]) if rows and rows[-1][0].isdecimal() else -1
        if is_closed:
            logger = keras.callbacks.CSVLogger(logger.filename, logger.sep, append=True)
            logger.on_train_begin()
        # The logs may contain keys that a later callback has added.
        logger.keys = logger.keys or self._columns.get(logger.filename)
        for epoch in sorted(epoch for epoch in self.logs if epoch > last):
            # The instance's method may wait for other workers.
            keras.callbacks.CSVLogger.on_epoch_end(logger, epoch, self.logs[epoch])
        if is_closed:
            logger.on_train_end()


def _rows_of(logger: keras.callbacks.CSVLogger) -> list[list[str]]:
    with contextlib.suppress(tf.errors.OpError), tf.io.gfile.GFile(logger.filename) as file:
        return [row for row in csv.reader(file, delimiter=logger.sep) if row]
    return []
