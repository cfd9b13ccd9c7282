"""Collects a step's measurements, and builds the one message that reports it. No I/O or clocks."""

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.step_machine import Mode, Step


class StepReports:
    """The measurements since the last report. `pb.StepFinished` documents the attributes."""

    def __init__(self) -> None:
        self.rates = self.pieces = 0
        self.load: pb.ShareLoad | None = None
        # Only a strategy whose workers share each batch describes its input.
        self.counts_examples = False
        self.next_input, self._input = pb.StepInput(), pb.StepInput()
        # The last step's input and computation. The difference of the other times would mix two
        # steps, because a deferred step's wait falls into the next one.
        self.work_seconds = 0.0
        self._remainder = 0.0
        self._reset()

    def _reset(self) -> None:
        self.step_seconds = self.input_seconds = self.wait_seconds = self.elapsed_seconds = 0.0
        self.is_first, self.has_compiled, self.extra_slices = False, False, 0

    def end_input(self, compute_seconds: float) -> None:
        """Keeps `next_input` for the step that ends, whose report may be deferred."""
        self._input.CopyFrom(self.next_input)
        self._input.seconds, self.next_input.cut_fraction = max(compute_seconds, 0.0), 0.0

    def completed(self, step: Step) -> pb.StepFinished:
        """Returns the report of a step whose update has been applied."""
        report, used = self.missed(step.number), step.used_fraction
        report.all_reduces = step.sums.all_reduces
        report.nonfinite = int(step.sums.is_nonfinite)
        if self.counts_examples:
            report.input.CopyFrom(self._input)
            report.input.is_skipped = step.mode is Mode.REPLAY and step.share > 0
        if self.load is not None:
            report.load.CopyFrom(self.load)
            report.load.fraction = step.share
            if not (report.is_first or report.has_compiled):
                report.load.seconds = max(self.work_seconds, 0.0)
        if 0 < used < 1:
            # Each slice closes on its own, so even a healthy worker misses some. Reports count
            # whole steps, and the rounding error is carried to the next one.
            report.used_fraction = used
            self._remainder += used
            used = float(self._remainder > 0.5)
            self._remainder -= used
        report.outcome = pb.REPLAYED if step.is_replayed else pb.CONTRIBUTED if used else pb.LATE
        return report

    def missed(self, number: int) -> pb.StepFinished:
        """Returns the report of an abandoned step."""
        report = pb.StepFinished(
            step=number,
            outcome=pb.MISSED,
            rates=self.rates,
            pieces=self.pieces,
            step_seconds=self.step_seconds,
            input_seconds=self.input_seconds,
            wait_seconds=self.wait_seconds,
            elapsed_seconds=self.elapsed_seconds,
            is_first=self.is_first,
            has_compiled=self.has_compiled,
            extra_slices=self.extra_slices,
        )
        self._reset()
        return report
