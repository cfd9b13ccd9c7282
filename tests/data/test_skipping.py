"""Which batches a worker reads of input that ends where nobody knows, and when it finds the end."""

import contextlib
import threading
import types
from collections.abc import Iterator

import pytest
import tensorflow as tf

from tf_syncdist.data.skipping import SkippingInput
from tf_syncdist.step.runtime.step_machine import Step

LENGTH = 3


class Watched(SkippingInput):
    """Tells when it has found the end."""

    has_found_end: threading.Event

    def find_end(self) -> None:
        """See `BatchChooser`."""
        super().find_end()
        self.has_found_end.set()


class Job:
    """What a worker hears and says of the job, and its input."""

    def __init__(self, dataset: tf.data.Dataset, runs_over: int = 0) -> None:
        self.said: list[int] = []
        self.has_said = threading.Event()
        self.end = 2**62
        self.run = 0
        passes = types.SimpleNamespace(begin_pass=lambda run: run, has_read=lambda *_: None)
        passes.record_own_end = passes.close_pass = lambda *_: None
        controller = types.SimpleNamespace(input=passes, replays=lambda run: run < runs_over)
        controller.step, controller.up_to_date = Step(), contextlib.nullcontext
        controller.deferred = types.SimpleNamespace(end_input=lambda: None)
        self.controller = controller
        self.has_found_end = threading.Event()
        source = Watched(self, controller, ends=True, alike=True, skips=True)
        source.has_found_end = self.has_found_end
        self.dataset = source.watch(dataset)

    def batches(self) -> Iterator[int]:
        """Does a run with each batch."""
        self.controller.run = self.run
        for batch in self.dataset:
            yield int(batch)
            self.run = self.controller.run = self.run + 1

    # As a `Session`.

    def enter_step(self, input_pass: int, run: int) -> bool:
        """Returns whether a run is part of a pass."""
        return run < self.end

    def enter_pass(self, input_pass: int, end: int, is_common: bool, **_: bool) -> None:
        """Takes note of where this worker says that its input ends."""
        assert is_common
        self.said.append(end)
        self.has_said.set()

    def wait_without_input(self, input_pass: int, run: int) -> bool:
        """Lets the pass end."""
        return True


def test_the_end_is_found_while_the_last_batch_is_in_use() -> None:
    job = Job(tf.data.Dataset.range(LENGTH))
    for run, batch in enumerate(job.batches()):
        assert run == batch
        assert job.has_said.wait(20 if run == LENGTH - 1 else 0) == (run == LENGTH - 1)
        job.end = LENGTH
    assert job.said == [LENGTH]


def test_an_end_that_is_found_late_is_not_taken_for_that_of_the_next_pass() -> None:
    lengths, goes_on = iter((1, LENGTH, LENGTH)), threading.Event()

    def generate() -> Iterator[int]:
        length = next(lengths)
        yield from range(length)
        if length == 1:
            goes_on.wait(20)

    spec = tf.TensorSpec((), tf.int64)
    job = Job(tf.data.Dataset.from_generator(generate, output_signature=spec))
    left = job.batches()
    assert next(left) == 0
    # The others have ended the pass, while this worker still looks for the next batch.
    reading = job.batches()
    assert next(reading) == 0
    goes_on.set()
    assert job.has_found_end.wait(20) and not job.said
    assert list(reading) == [1, 2]
    # This one was read to its end, so that of the next one is believed.
    job.run = 0
    assert list(job.batches()) == [0, 1, 2] and job.said[-1] == LENGTH


@pytest.mark.parametrize(("runs_over", "repeated"), [(4, 0), (10, 9)])
def test_only_who_is_far_behind_does_without_reading(runs_over: int, repeated: int) -> None:
    """Else nobody would find the end in time where workers are behind in turns."""
    job = Job(tf.data.Dataset.range(LENGTH), runs_over)
    assert list(job.batches()) == [0] * repeated + [0, 1, 2]
