"""Evicts hung workers on the coordinator: the driver of `control/hang_detector.py`."""

from collections.abc import Collection

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.control.hang_detector import HangDetector
from tf_syncdist.control.vouching import HungProcess
from tf_syncdist.errors import WaitTimeoutError
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_MAX_EVENT_CHARACTERS = 200


class HungWorkers(JobPart):
    """Passes heartbeats and the workers' steps to the detector, and words its findings."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        self.detector = HangDetector(self._roster)

    def on_heartbeat(self, beat: pb.BeatRequest) -> pb.HangVerdict:
        """Returns the verdict for a worker's heartbeat. Takes the lock itself."""
        with self._lock:
            is_current = self._quorum.processes.get(beat.worker) == beat.incarnation
            if not (is_current and self.shard.config.has_rounds and beat.HasField("activity")):
                return pb.NO_HANG
            # A copy, because the request may be large.
            activity = pb.Activity()
            beat.activity.awaited_event = beat.activity.awaited_event[:_MAX_EVENT_CHARACTERS]
            activity.CopyFrom(beat.activity)
            return self.detector.on_heartbeat(beat.worker, activity)

    def tick(self, now: float, sources: Collection[int]) -> None:
        """Updates the verdicts. `sources` are the workers that owe a peer their training state."""
        rounds, state = self._rounds, self._quorum.state
        has_failed = state.job_failure is not None
        # Workers report the ends of their last steps late.
        expected = rounds.runs_over - rounds.steps_ahead - 1
        steps = {worker: rounds.position(worker) for worker in self._roster.live}
        # After a failure, no worker waits any more, but a hung one would keep its launcher running.
        lagging = {worker: step for worker, step in steps.items() if step < expected or has_failed}
        self.detector.on_tick(now, lagging, sources, has_failed or state.job_over is not None)

    def waits(self) -> dict[str, frozenset[int]]:
        """Returns the description of the longest wait, and the workers that block it."""
        detector = self.detector
        return {f"the wait for {detector.awaited_event} has not ended": detector.blocking}

    def should_end(self, hung: HungProcess) -> bool:
        """Returns whether to end a process that hangs with the GIL held. Takes the lock itself."""
        with self._lock:
            quorum, worker = self._quorum, hung.worker
            if quorum.processes.get(worker) != hung.incarnation or worker in quorum.left:
                return False
            if worker in quorum.state.members or not self.shard.config.has_rounds:
                return False
            can_rejoin = hung.will_restart and bool(self._roster.live)
            return can_rejoin or quorum.state.job_over is not None

    def fatal_error(self, worker: int, reason: pb.Leave) -> pb.RaisedError | None:
        """Returns the error that ends the job if it must not continue without a leaving worker."""
        hello, remaining = self._hello, len(self._roster.expected - {worker})
        if reason not in (pb.HUNG, pb.TIMED_OUT) or hello.elastic or not remaining:
            return None
        is_over = self._quorum.state.job_over is not None
        if is_over or not self.detector.leaves_too_few(worker, hello.num_workers):
            return None
        event = "hung" if reason == pb.HUNG else "timed out waiting for other workers"
        return pb.RaisedError(
            classes=[f"{WaitTimeoutError.__module__}:{WaitTimeoutError.__name__}"],
            text=f"Worker {worker} {event} and will not be restarted, which leaves {remaining} of "
            f"{hello.num_workers} workers. If a step or callback needs that long, increase "
            "`timeout_seconds`. To have hung workers replaced, increase the launcher's "
            "--max_restarts.",
        )
