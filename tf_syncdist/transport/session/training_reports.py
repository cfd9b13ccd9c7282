"""Reports the training's position, logs and checkpoints to the coordinator's status page."""

import collections
import math
import numbers
import time
from collections.abc import Mapping
from typing import Any

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink

# These limit the size of a report.
_MAX_POINTS, _MAX_LOGS, _MAX_CHARACTERS, _MAX_COUNT = 128, 32, 300, 2**32 - 1
# The remaining time follows from the speed over this many reports.
_SPEED_REPORTS = 1000
_INTERVAL_SECONDS = 1.0


class TrainingReports(SessionPart):
    """Every worker reports, and keeps its own curve, so that any survivor can replace another."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        link.route(checkpoint_saved=self._on_saved)
        self._saved_at, self._checkpoint_error = -math.inf, ""
        self.begin_fit(0, 0, 0)

    def begin_fit(self, fit: int, epochs: int, steps: int) -> None:
        """Starts a new curve. `steps` is the length of an epoch; 0 if that is unknown."""
        with self._changed:
            epochs, steps = (min(max(count, 0), _MAX_COUNT) for count in (epochs, steps))
            self._fit, self._training = fit, pb.Training(epochs=epochs, steps=steps or None)
            self._due_at, self._count, self._stride = 0.0, 0, 1
            self._speed = collections.deque[tuple[float, int]](maxlen=_SPEED_REPORTS)

    def record(self, epoch: int, step: int, run: int, logs: Mapping[str, Any], ends: bool) -> None:
        """Reports a step of an epoch if it `ends` that epoch, or if a report is due."""
        now, training = time.monotonic(), self._training
        if now < self._due_at and not ends:
            return
        self._due_at = now + _INTERVAL_SECONDS
        self._speed.append((now, run))
        # Reading the logs may wait for their round, which must not happen under the lock.
        logs = dict(logs)
        with self._changed:
            training.epoch, training.step = min(epoch, _MAX_COUNT), min(step, _MAX_COUNT)
            if training.steps < step and (ends or training.steps):
                training.steps = training.step
            first_at, first_run = self._speed[0]
            if training.steps and run > first_run:
                left = (training.epochs - epoch) * training.steps - step
                training.remaining_seconds = left * (now - first_at) / (run - first_run)
            self._add_logs(run, logs)
            self._send()

    def _add_logs(self, run: int, logs: Mapping[str, Any]) -> None:
        training = self._training
        for key, value in logs.items():
            name = _printable(key)
            has_room = name in training.logs or len(training.logs) < _MAX_LOGS or name == "loss"
            # Reading a tensor could wait for the device.
            if isinstance(value, numbers.Real) and has_room:
                training.logs[name] = float(value)
        if "loss" in training.logs and self._count % self._stride == 0:
            training.curve.add(round=run, loss=training.logs["loss"])
            if len(training.curve) > _MAX_POINTS:
                del training.curve[1::2]
                self._stride *= 2
        self._count += 1

    def end_fit(self) -> None:
        with self._changed:
            self._training.remaining_seconds = 0
            self._send()

    def after_write(self, has_saved: bool, error: str) -> None:
        """Reports the outcome of writing a checkpoint. Any thread may call it."""
        with self._changed:
            self._checkpoint_error = _printable(error)
            if has_saved:
                self._on_saved()
            self._send(has_saved)

    def _on_saved(self, *_: object) -> None:
        self._saved_at = time.monotonic()

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        if shard.is_first and (self._fit or math.isfinite(self._saved_at)):
            self._send()

    def _send(self, has_saved: bool = False) -> None:
        report = pb.TrainingReport(
            training=self._training,
            fit=self._fit,
            joined_at=self._link.joined_at,
            checkpoint_age_seconds=time.monotonic() - self._saved_at,
            checkpoint_error=self._checkpoint_error,
            has_saved=has_saved,
        )
        self._link.first.send(pb.ToAggregator(training_report=report))


def _printable(text: object) -> str:
    """Replaces control characters, which a terminal would obey, and lone surrogates."""
    return "".join(c if c.isprintable() else "?" for c in str(text)[:_MAX_CHARACTERS])
