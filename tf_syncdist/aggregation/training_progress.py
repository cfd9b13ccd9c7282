"""Keeps the workers' latest reports on the training, and chooses one for the status page."""

import math
from typing import Any

from google.protobuf.json_format import MessageToDict

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# A report is outdated if another worker's is this much newer.
_OUTDATED_SECONDS = 3.0


class TrainingProgress(JobPart):
    """Shows one worker's report at a time, because its logs cover only its own examples."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(training_report=self._on_report)
        self._reports: dict[int, tuple[float, pb.TrainingReport]] = {}

    def _on_report(self, worker: int, report: pb.TrainingReport, *_: object) -> None:
        self._reports[worker] = self._clock(), report
        if report.has_saved:
            # The others keep the checkpoint's age for a new coordinator, if the writer is lost.
            self._streams.tell_all(pb.ToWorker(checkpoint_saved=True))

    def describe(self) -> dict[str, Any]:
        """Returns the fields `training` and `checkpoint` of /status.json."""
        now, latest = self._clock(), sorted(self._reports.items())
        since = max((at for _, (at, _) in latest), default=now) - _OUTDATED_SECONDS
        recent = [one for _, (at, one) in latest if at >= since and one.training.step]
        # The worker that has joined first has the longest curve.
        shown = min(recent, key=lambda one: (-one.fit, one.joined_at), default=None)
        # This turns NaN and infinity into strings, because JSON has no such numbers.
        training = shown and MessageToDict(shown.training, True, preserving_proto_field_name=True)
        ages = [one.checkpoint_age_seconds + now - at for _, (at, one) in latest]
        errors = {w: one.checkpoint_error for w, (_, one) in latest if w in self._streams}
        checkpoint = {
            "age_seconds": min(filter(math.isfinite, ages), default=None),
            "errors": {worker: text for worker, text in errors.items() if text},
        }
        return {"training": training, "checkpoint": checkpoint}
