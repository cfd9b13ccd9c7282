"""Collects a step's measurements, and builds the one message that reports it. No I/O or clocks."""

import contextlib
from collections.abc import Iterator
from typing import Any

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.step_machine import Mode, Step


class StepReports:
    """The measurements since the last report. `pb.StepFinished` documents their meanings."""

    def __init__(self, counts_examples: bool = False) -> None:
        self._counts_examples = counts_examples
        self._rates = self._pieces = 0
        self._load: pb.ShareLoad | None = None
        self._next_input, self._input = pb.StepInput(), pb.StepInput()
        # The last step's input and computation. The difference of the other times would mix two
        # steps, because a deferred step's wait falls into the next one.
        self._work_seconds = 0.0
        self._remainder = 0.0
        self._reset()

    def _reset(self) -> None:
        self._step_seconds = self._input_seconds = self._wait_seconds = self._elapsed_seconds = 0.0
        self._is_first, self._has_compiled, self._extra_slices = False, False, 0

    # Values that hold until they are replaced.

    def describe_input(self, **fields: Any) -> None:
        """Sets scalar fields of the next steps' `pb.StepInput`."""
        for name, value in fields.items():
            setattr(self._next_input, name, value)

    def describe_script(self, traits: list[str]) -> None:
        self._next_input.traits[:] = traits

    @contextlib.contextmanager
    def in_call(self, batch_size: int) -> Iterator[None]:
        """Returns the context of a training call, after which an outer call's input continues."""
        outer = self._next_input.batch_size, self._next_input.reads_next_pass, self._counts_examples
        self._next_input.batch_size = batch_size
        try:
            yield
        finally:
            self.describe_input(batch_size=outer[0], reads_next_pass=outer[1])
            self._counts_examples = outer[2]

    def count_examples(self, counts: bool) -> None:
        """Declares whether the workers divide the batches of the current call."""
        self._counts_examples = counts

    def record_rates(self, rates: int) -> None:
        self._rates = rates

    def record_pieces(self, pieces: int) -> None:
        self._pieces = pieces

    def record_load(self, load: pb.ShareLoad | None) -> None:
        self._load = load

    # Values of one report.

    def mark_untypical(self) -> None:
        """Records that the step has a new function or new shares, which distort its duration."""
        self._is_first = True

    def record_compilation(self, has_compiled: bool) -> None:
        self._has_compiled = has_compiled

    def record_schedules(self, extra_slices: int) -> None:
        # The coordinator takes 0 to mean that the step has a single schedule.
        self._extra_slices = max(1, extra_slices)

    def add_times(
        self, step: float = 0.0, reading: float = 0.0, waited: float = 0.0, elapsed: float = 0.0
    ) -> None:
        """Adds seconds: in the step, and of those waiting for input or peers; and in all."""
        self._step_seconds += step
        self._input_seconds += reading
        self._wait_seconds = max(0.0, self._wait_seconds + waited)
        self._elapsed_seconds += elapsed

    def end_step(self, compute_seconds: float, input_seconds: float) -> None:
        """Keeps the input's description for the step that ends, whose report may be deferred."""
        self._work_seconds = compute_seconds + input_seconds
        self._next_input.previous_batch_size = self._input.batch_size
        self._input.CopyFrom(self._next_input)
        self._input.seconds = max(compute_seconds, 0.0)

    @property
    def typical_seconds(self) -> float:
        """The step's time without its waits for peers; 0 if that says nothing about the speed."""
        is_typical = not (self._is_first or self._has_compiled)
        return self._step_seconds - self._wait_seconds if is_typical else 0.0

    def completed(self, step: Step) -> pb.StepFinished:
        """Returns the report of a step whose update has been applied."""
        report, used = self.missed(step.number), step.used_fraction
        report.all_reduces = step.sums.all_reduces
        report.nonfinite = int(step.sums.is_nonfinite)
        if self._counts_examples:
            report.input.CopyFrom(self._input)
            report.input.is_complete = step.attempt.on_absence != pb.SKIP
            report.input.is_accumulating = step.is_accumulating
            report.input.is_skipped = step.mode is Mode.REPLAY and step.share > 0
        if self._load is not None:
            report.load.CopyFrom(self._load)
            report.load.fraction = step.share
            if not (report.is_first or report.has_compiled):
                report.load.seconds = max(self._work_seconds, 0.0)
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
            rates=self._rates,
            pieces=self._pieces,
            step_seconds=self._step_seconds,
            input_seconds=self._input_seconds,
            wait_seconds=self._wait_seconds,
            elapsed_seconds=self._elapsed_seconds,
            is_first=self._is_first,
            has_compiled=self._has_compiled,
            extra_slices=self._extra_slices,
        )
        self._reset()
        return report
