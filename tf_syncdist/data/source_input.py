"""Assembles the input of a worker that has its own part of the source; see `sources/`."""

import dataclasses
import functools

import tensorflow as tf

from tf_syncdist.data import input_warnings, peeking, sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.first_pass import shorter_first_pass
from tf_syncdist.data.batches.sections import Section
from tf_syncdist.data.input_plan import FitInput, InputPlan
from tf_syncdist.data.job_inputs import JobInputs, OpenInput
from tf_syncdist.data.order.own_data import WorkerPart
from tf_syncdist.data.seeking import meters
from tf_syncdist.data.sources import source_plan, source_shares, trial_split
from tf_syncdist.data.sources.batch_pieces import (
    BatchSplitter,
    full_batch_size,
    short_batch_of,
    takes_single_examples,
)
from tf_syncdist.data.sources.batch_turns import ShareTurns
from tf_syncdist.data.sources.part_builder import PartBuilder
from tf_syncdist.data.sources.share_pieces import ShareSplitter
from tf_syncdist.data.sources.turn_cycle import Portion
from tf_syncdist.tf_internals import input_adapter
from tf_syncdist.tf_internals.datasets import lifetime, nodes


@dataclasses.dataclass(frozen=True)
class SourceInput:
    """One input whose plan has `Division.OWN_SOURCE`.

    Attributes:
        opened: The script's batches, or this worker's if a Python input was divided before.
        source: Where the pipeline is cut; `None` for a Python input.
        plan: The decisions about this input.
        fit: How `fit` reads it; `None` in a custom loop.
        job: The worker's inputs.
        assignment: This worker's index, the numbers of workers and pieces, and their shares.
        devices: The number of this worker's devices.
        changes_shares: Whether the shares may change between passes.
    """

    opened: OpenInput
    source: source_plan.SourcePlan | None
    plan: InputPlan
    fit: FitInput | None
    job: JobInputs
    assignment: Assignment
    devices: int
    changes_shares: bool = False

    @property
    def divides_python(self) -> bool:
        """Whether Python code runs on this worker's part only."""
        if self.source is None:
            return True
        return any(map(source_plan.calls_python, source_plan.own_nodes(self.source)))

    def pieces(self) -> tf.data.Dataset:
        """Returns the pieces of the batches from this worker's part of the source."""
        plan, assignment, dataset = self.plan, self.assignment, self.opened.rules.dataset
        rows.check_static_rows(input_adapter.zipped(dataset))
        turns = self.fit.turns if self.fit else None
        if isinstance(turns, ShareTurns):
            return self._split_by_share(dataset, ShareSplitter(turns.portion))
        if self.source is None and assignment.shares:
            portion = Portion.of(assignment.worker, assignment.shares)
            return self._split_by_share(dataset, ShareSplitter(portion, omits_empty=True))
        splitter = BatchSplitter(
            assignment.parts,
            assignment.worker,
            plan.agrees_on_sizes,
            self.job.warn_of_padding,
            turns,
            omits_empty=turns is None and not assignment.skips_batches,
            check=self.opened.check.of_own_part,
        )
        if self.source is None:
            pieces = splitter.split(dataset)
        else:
            pieces = self._pieces_of_source(self.source, splitter)
        if plan.repeats or plan.batches < 0 or plan.agrees_on_sizes:
            return pieces
        # Without an agreement, all workers must take the announced number of steps.
        pieces = (pieces if turns else pieces.repeat()).take(plan.batches)
        return pieces.apply(tf.data.experimental.assert_cardinality(plan.batches))

    def _pieces_of_source(
        self, source: source_plan.SourcePlan, splitter: BatchSplitter
    ) -> tf.data.Dataset:
        opened, assignment = self.opened, self.assignment
        shares = source_shares.fitted_shares(source, assignment.shares)
        part = WorkerPart(assignment.worker, assignment.num_workers, shares)
        opened.check.compare()
        if source_plan.drops_own_remainders(source):
            self.job.controller.notices.say_once(input_warnings.OWN_REMAINDERS)
        # Repeating the pieces instead of the batches keeps the number of steps in a pass.
        one_pass = source_plan.without_last_repeat(source)
        repeats = self.plan.repeats or one_pass is not None
        source, length = one_pass or (source, self.plan.batches)
        if not part.share:
            return self._no_pieces()
        split = functools.partial(self._split_pass, part, splitter, length, repeats)
        pieces, section = split(source, assignment.section), assignment.section
        if repeats and section and not section.is_head:
            whole = split(trial_split.later_passes(source), Section.WHOLE)
            pieces = shorter_first_pass(pieces, whole.repeat())
        elif repeats and not section:
            pieces = pieces.repeat()
        return sharding.in_order(pieces)

    def _split_pass(
        self,
        part: WorkerPart,
        splitter: BatchSplitter,
        length: int,
        repeats: bool,
        source: source_plan.SourcePlan,
        section: Section,
    ) -> tf.data.Dataset:
        """Returns the pieces of one section of a pass, which has `length` batches in all."""
        opened = self.opened
        length = trial_split.batches_in(section, length, part.num_workers)
        short_batch = short_batch_of(source, length, part.num_workers)
        if length == tf.data.INFINITE_CARDINALITY or (repeats and short_batch is None):
            # A resume can then compute how many batches precede a step.
            splitter = dataclasses.replace(splitter, omits_empty=False)
        batches = PartBuilder(part, opened.rules, opened.streams, opened.check).build(source)
        # An epoch of known length must not gain or lose steps when the shares change.
        may_add_steps = length > 0 and not (short_batch and short_batch.steps)
        if part.shares or (self.changes_shares and may_add_steps):
            by_share = _share_splitter(part, source, batches, length, splitter.omits_empty)
            return self._split_by_share(batches, by_share)
        return dataclasses.replace(splitter, short_batch=short_batch).split(batches)

    def _split_by_share(self, batches: tf.data.Dataset, splitter: ShareSplitter) -> tf.data.Dataset:
        own, total, _ = splitter.portion
        if not own:
            return self._no_pieces()
        if splitter.has_uneven_pieces(batches.element_spec):
            warning = input_warnings.uneven_pieces(self.assignment.worker, total // own)
            self.job.controller.notices.say_once(warning, is_common=False)
        return dataclasses.replace(splitter, check=self.opened.check.of_own_part).split(batches)

    def _no_pieces(self) -> tf.data.Dataset:
        """Returns the input of a worker without a share, which reads nothing."""
        spec = self.opened.rules.dataset.element_spec
        return self._any_splitter.split(meters.placeholders(spec).take(0))

    @property
    def _any_splitter(self) -> BatchSplitter:
        return BatchSplitter(self.assignment.parts, with_sizes=True)

    def any_piece(self) -> rows.Part:
        """Returns a piece of the script's first batch, for a worker whose part is used up."""
        batch = peeking.first_without_caches(self.opened.rules.dataset, self.opened.pipeline.order)
        if batch is None:
            raise ValueError(input_warnings.empty_part(self.assignment.worker))
        pieces = self._any_splitter.split(tf.data.Dataset.from_tensors(batch))
        return next(lifetime.iterate(rows.split(pieces, self.devices)))


def _share_splitter(
    part: WorkerPart,
    source: source_plan.SourcePlan,
    batches: tf.data.Dataset,
    length: int,
    omits_empty: bool,
) -> ShareSplitter:
    """Returns a splitter with which a pass keeps its `length` in steps, if that is known."""
    shares = part.shares or (1,) * part.num_workers
    portion, count = Portion.of(part.worker, shares), int(batches.cardinality())
    full_size = full_batch_size(source)
    # Each further source or repetition may end with an incomplete cycle of turns.
    kinds = set(map(nodes.kind, source_plan.own_nodes(source)))
    is_even = takes_single_examples(source) and not kinds & {"Concatenate", "Repeat"}
    if full_size and (length < 0 or is_even):
        return ShareSplitter(portion, full_size, steps=max(length, 0))
    if 0 < count <= length:
        before = length * portion.before // portion.total
        return ShareSplitter(Portion(count, length, before), steps=length)
    return ShareSplitter(portion, omits_empty=omits_empty)
