"""Opens a worker's training input at a position, however long that takes.

The user may set a time limit. After it, a resumed job starts a new pass on all workers. A rejoining
worker reads a pass of its own, until all workers of a `fit` start a new one after the epoch.
"""

import dataclasses
import enum
import logging
import math
from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.data import input_warnings
from tf_syncdist.data.batches import skip_budget
from tf_syncdist.data.batches.skip_budget import SkipBudget, SkipProgress
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.epoch_batches import EpochBatches
from tf_syncdist.data.input_plan import (
    UNKNOWN_LENGTH,
    FitInput,
    InputStart,
    position_after,
)
from tf_syncdist.data.job_inputs import JobInputs
from tf_syncdist.data.order.input_marks import InputPosition
from tf_syncdist.data.passes import Passes
from tf_syncdist.data.seeking import meters
from tf_syncdist.data.seeking.catching_up import CatchUp
from tf_syncdist.data.seeking.fast_forward import FastForward
from tf_syncdist.data.seeking.open_iterators import OpenIterator
from tf_syncdist.data.seeking.pass_lengths import PassLengths
from tf_syncdist.data.seeking.pipeline_facts import PipelineFacts, has_generator_source

_log = logging.getLogger("tf_syncdist")

# An iterator that spans several passes repeats seeded augmentation for fewer batches than this.
# Otherwise a resume would prepare the input of all earlier epochs again.
_AUGMENTATION_BATCHES = 1000


class _Attempt(enum.IntEnum):
    """The ways to reach a position, in the order in which they are tried."""

    PREPARE_ALL = enum.auto()
    FAST_FORWARD = enum.auto()
    WITH_MEASURED_LENGTH = enum.auto()


@dataclasses.dataclass(eq=False)
class Seeker:
    """Opens the iterators of one training input.

    Attributes:
        start: Where the first iterator starts.
        fit: How `fit` reads the input; `None` in a `ResumableLoop`.
        batches: The number of batches in a pass; negative if it is endless or unknown.
        repeats: Whether the strategy repeats the script's dataset.
        rules: The script's pipeline.
        passes: Puts each pass into the common order.
        own: This worker's part of each batch.
        for_steps: Adds the transformations that must see exactly one batch for each step.
        job: The job; `None` for a single worker.
        is_aligned: Whether all workers read the same batch in a step, unlike with a cutoff.
        skips_replayed: Whether `own` already skips the batches of replayed steps.
        only_seeks: Whether the reader handles replayed steps and the end of `own` itself.
    """

    start: InputStart
    fit: FitInput | None
    batches: int
    repeats: bool
    rules: Rules
    passes: Passes
    own: tf.data.Dataset
    for_steps: Callable[[tf.data.Dataset], tf.data.Dataset]
    job: JobInputs | None = None
    is_aligned: bool = True
    skips_replayed: bool = False
    only_seeks: bool = False

    def __post_init__(self) -> None:
        self._order = self.passes.order
        self._marks, self._facts = self._order.marks, PipelineFacts(self.rules)
        self._is_common = not self._order.reads_own_data
        can_measure = self._is_common and self.rules.is_rewritable
        self._lengths = PassLengths(self._facts, self._marks if can_measure else None)
        self._is_generator = self.fit is not None and self.fit.is_generator
        self._py_batches = None if self.fit is None else self.fit.py_batches
        self._is_py_dataset = self._py_batches is not None
        self._seconds = skip_budget.limit_seconds() if self.start.is_recovery else math.inf

    @property
    def discovers_length(self) -> bool:
        """Whether Keras finds the length of a pass by reading it, and can then start another."""
        if self.fit is None or self.fit.is_legacy or self._is_generator or self._is_py_dataset:
            return False
        return self.batches == UNKNOWN_LENGTH and not self.repeats

    def position_after(self, epochs: int) -> tuple[InputPosition, int]:
        """Returns the position after some epochs, and how many batches of its pass precede it."""
        passes, batches = position_after(epochs, self.fit, self.batches)
        if self.fit is not None and self.fit.steps_per_epoch and self.discovers_length:
            self._marks.refresh()
            # Keras never ends an epoch within an execution.
            _, steps = position_after(1, self.fit, self.batches)
            passes, batches = self._marks.pass_end.position_after(epochs, steps)
        only_rejoins = self.start.is_late and not self.start.is_resumed
        if self._is_py_dataset and only_rejoins and not self.is_aligned:
            # With backup workers, a pass has fewer steps than the `PyDataset` has batches.
            batches = 0
        if self.repeats:
            return InputPosition(0, passes * self.batches + batches), batches
        return InputPosition(passes, batches), batches

    def imbalance(self) -> float:
        """See `PassLengths.imbalance`."""
        self._marks.refresh()
        return self._lengths.imbalance(self.own)

    def open(
        self, whole: tf.data.Dataset, steps: int, is_read: bool
    ) -> tuple[tf.data.Dataset, int]:
        """Returns the current iterator's batches after `steps`, and the number of the first one.

        Args:
            whole: The result of `for_steps(own)`.
            steps: How many steps have read from the iterator.
            is_read: Whether the result is certain to be read.
        """
        self._marks.refresh()
        position, moved = InputPosition(self.passes.number, steps), self._marks.origin
        origin = moved.steps if moved.iterator == position.iterator and moved <= position else 0
        if steps == origin and not self._is_catching_up:
            shuffle = 0 if self._is_generator else origin
            ordered = self._lengths.measuring(self.passes.open(whole, is_read, shuffle))
            return self._until_pass_ends(ordered, steps) if origin else ordered, 0

        lead = self._lead(steps)
        if self._is_generator:
            found, is_exact = self._advance_generator(position, origin, lead)
        elif self._py_batches is not None:
            found, is_exact = self._reach_in_py_dataset(self._py_batches, steps), True
        else:
            found, is_exact = self._reach_or_restart(position, origin, lead)
        origin = origin if is_exact else steps
        catch_up = self._catch_up(lead, is_exact)
        elements = found.as_dataset(catch_up)
        if origin or catch_up:
            elements = self._until_pass_ends(elements, steps)
        batches = self.for_steps(elements)
        if self._resumes_at_end_of_pass(found):
            # The job identifies a pass by its first step. If workers reported the end of a pass
            # without steps, that would end all later passes too.
            batches = batches.take(0)
        return batches, steps - origin

    def _resumes_at_end_of_pass(self, found: OpenIterator) -> bool:
        """Returns whether any worker resumes after its last batch of a pass of unknown length."""
        if self.job is None or self.batches != UNKNOWN_LENGTH or self.only_seeks:
            return False
        if self.start.is_late or not self.start.is_resumed:
            return False
        return self._marks.has_any_ended(found.has_ended, self.job.count_steps())

    def _until_pass_ends(self, data: tf.data.Dataset, steps: int) -> tf.data.Dataset:
        """Keeps a new pass, or the batches reused in replayed steps, from prolonging an epoch."""
        is_cut = self.batches >= 0 and not self.repeats
        return data.take(max(self.batches - steps, 0)) if is_cut else data

    # A rejoining worker.

    @property
    def _is_catching_up(self) -> bool:
        job = self.job
        if job is None or not (self.start.is_late and self.is_aligned):
            return False
        # The reader of a `PyDataset` leaves out the batches of replayed steps itself.
        if self._is_py_dataset or self.only_seeks:
            return False
        # A custom loop might take several steps for a batch, and would then end its pass early.
        counts_batches = self.fit is not None or self.batches == tf.data.INFINITE_CARDINALITY
        return counts_batches and job.is_replayed(job.count_steps() + 1)

    def _lead(self, steps: int) -> int:
        """Returns how many of the next steps the job had completed when this worker connected."""
        if self.job is None or not self._is_catching_up:
            return 0
        lead = self.job.count_missed_steps()
        if self.batches > 0:
            # The first batch selects the trace of the step, so it must not be a short last one.
            lead = min(lead, self.batches - 2 - steps % self.batches)
        return max(lead, 0)

    def _catch_up(self, lead: int, is_exact: bool) -> CatchUp | None:
        job = self.job
        if job is None or self.skips_replayed or not (lead or self._is_catching_up):
            return None
        first_step, has_length = job.count_steps(), self.batches != UNKNOWN_LENGTH

        def is_replayed(index: int) -> bool:
            # Otherwise, only reading shows where the pass ends.
            if not (has_length or job.knows_end_of_pass(first_step)):
                return False
            return job.is_replayed(max(first_step + index, job.count_steps()))

        return CatchUp(is_replayed, lead, is_exact)

    # Reaching a position.

    def _reach_or_restart(
        self, position: InputPosition, origin: int, lead: int
    ) -> tuple[OpenIterator, bool]:
        """Returns an iterator, and whether it is at `position` instead of at a new pass."""
        found = self._reach(position.steps - origin + lead, origin)
        # A rejoining worker that reported the end of its input would end the job's epoch.
        must_continue = self.start.is_late and self.start.is_recovery and not self.only_seeks
        if found is not None and found.has_ended and must_continue:
            found = None
        is_for_all = self._decides_together and bool(self._largest(found is None))
        if found is not None and not is_for_all:
            return found, True
        del found
        if is_for_all:
            self._marks.move_origin(position)
            message = input_warnings.new_pass(self._seconds, self._order.reshuffles)
            self._announce(message + self._advice)
        else:
            realigns = self.is_aligned and self._is_common and self.fit is not None
            self._marks.is_misaligned = realigns and self._spans_passes
            message = input_warnings.own_pass(self._order.worker, self._seconds, realigns)
            _log.warning(message + self._advice)
        self.passes.abandon_iterator()
        ordered = self.passes.open(self.own, origin=position.steps)
        return OpenIterator(self._lengths.measuring(ordered)), False

    def _reach(self, count: int, origin: int) -> OpenIterator | None:
        """Returns an iterator that has skipped `count` batches; `None` after the user's limit."""
        facts = self._facts
        if not self.rules.is_rewritable:
            return self._try(_Attempt.PREPARE_ALL, count, origin, self._seconds)
        if self._repeats_augmentation(count):
            if not facts.is_rereadable:
                return self._try(_Attempt.PREPARE_ALL, count, origin, self._seconds)
            if found := self._try(_Attempt.PREPARE_ALL, count, origin, self._seconds):
                return found
            self.passes.abandon_iterator()
        known = len(self._marks.lengths)
        found = self._try(_Attempt.FAST_FORWARD, count, origin, self._seconds)
        if found is None and facts.is_rereadable and len(self._marks.lengths) > known:
            self.passes.abandon_iterator()
            return self._try(_Attempt.WITH_MEASURED_LENGTH, count, origin, self._seconds)
        return found

    def _repeats_augmentation(self, count: int) -> bool:
        """Returns whether to prepare skipped batches, so that later ones get the same numbers."""
        is_reproducible = self.is_aligned and not self.start.is_late
        if not is_reproducible or (self.skips_replayed and self.batches >= 0):
            return False
        is_long = self._spans_passes and count >= _AUGMENTATION_BATCHES
        return not is_long and self._facts.has_seeded_augmentation

    def _try(
        self, attempt: _Attempt, count: int, origin: int, seconds: float
    ) -> OpenIterator | None:
        budget, facts = SkipBudget(seconds), self._facts
        keeps_numbers = attempt is _Attempt.PREPARE_ALL or (
            self.is_aligned and not facts.repeats_numbers(self.own)
        )
        ordered = self.passes.open(self.own, False, origin, attempt, keeps_numbers)
        # A checkpoint may lack the length of a pass. Once it is known, a new attempt is faster.
        retries = attempt is _Attempt.FAST_FORWARD and facts.is_rereadable and not facts.has_cache

        ordered = self._lengths.measuring(ordered, budget.stop if retries else lambda: None)
        arrays = self.fit.array_batches if self.fit else None
        rewrite = FastForward(facts, self._lengths, budget, arrays, self.is_aligned)
        try:
            with budget.watching():
                if attempt is _Attempt.PREPARE_ALL:
                    return OpenIterator(meters.skipping(ordered, count, budget))
                return OpenIterator(rewrite.skip(ordered, count))
        except tf.errors.InvalidArgumentError:
            if budget.is_spent:
                return None
            raise

    def _reach_in_py_dataset(self, batches: EpochBatches, count: int) -> OpenIterator:
        """Creates the skipped batches only for their random numbers, and only in a resumed job."""
        has_draws, batches.has_draws = batches.has_draws, None
        is_common = has_draws is not None and not self.start.is_late
        found = None
        if is_common and has_draws:
            found = self._try(_Attempt.PREPARE_ALL, count, 0, self._seconds)
        # Every worker takes part, in case only some batches draw.
        if is_common and self._largest(bool(has_draws) and found is None):
            del found
            self._announce(input_warnings.other_draws(self._seconds))
            # Each worker has drawn for another number of batches.
            batches.close()
            self._order.reseed_python(count)
            batches.open()
        elif found is not None:
            return found
        turns = self.fit.turns if self.fit else None
        batches.omit(turns.batches_before(count) if turns else count, is_common)
        found = self._try(_Attempt.FAST_FORWARD, count, 0, math.inf)
        assert found is not None
        return found

    def _advance_generator(
        self, position: InputPosition, origin: int, lead: int
    ) -> tuple[OpenIterator, bool]:
        """A generator cannot start again, so all workers stop at the batch of the fastest one."""
        count = position.steps - origin + lead
        found = OpenIterator(self.passes.open(self.own))
        done = found.advance(count, SkipProgress(self._seconds))
        if self._decides_together:
            done += found.advance(self._largest(done) - done, SkipProgress())
        if done < count:
            message = input_warnings.earlier_batch(done, count, self._seconds) + self._advice
            if self._decides_together:
                self._marks.move_origin(position._replace(steps=position.steps - done))
                self._announce(message)
            else:
                _log.warning("worker %d: %s", self._order.worker, message)
        return found, done == count

    @property
    def _spans_passes(self) -> bool:
        continues = self.fit is not None and bool(self.fit.steps_per_epoch) and self.batches < 0
        return self.repeats or continues or self.batches == tf.data.INFINITE_CARDINALITY

    @property
    def _decides_together(self) -> bool:
        is_shared = self._is_common or self.job is None
        return self.start.is_recovery and is_shared and not self.start.is_late

    def _largest(self, value: int) -> int:
        step = self.job.count_steps() if self.job else 0
        # Under a cutoff, the straggler is the worker that most likely exceeds a limit.
        return self._marks.largest(value, step, awaits_stragglers=math.isfinite(self._seconds))

    @property
    def _advice(self) -> str:
        has_generator = self._is_generator or has_generator_source(self.rules.dataset)
        advice = input_warnings.RESUMABLE_INPUT if has_generator else input_warnings.SEE_RESUMING
        return f". {advice}"

    def _announce(self, text: str) -> None:
        if self.job is None:
            _log.warning(text)
        else:
            self.job.announce(text)
