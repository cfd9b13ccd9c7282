"""Turns the program's dataset into the `WorkerDataset` of one worker of a multi-worker job."""

import dataclasses
import itertools
import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.data import input_warnings, peeking, repeated_work, sharding
from tf_syncdist.training.data.batches import rows
from tf_syncdist.training.data.batches.assignment import Assignment
from tf_syncdist.training.data.batches.elements import after, map_elements, python_int, reporting
from tf_syncdist.training.data.batches.fingerprints import InputCheck, Sampler
from tf_syncdist.training.data.batches.rotation import Rotation
from tf_syncdist.training.data.division.divider import Divided, DivisionRequest
from tf_syncdist.training.data.division.rules import Rules
from tf_syncdist.training.data.division.skip_control import SkipControl
from tf_syncdist.training.data.division.streams import RandomStreams
from tf_syncdist.training.data.input_plan import (
    DatasetFacts,
    Division,
    FitInput,
    InputStart,
    ReplayedInput,
    ReplicaLayout,
    plan_input,
)
from tf_syncdist.training.data.iterators import WorkerDataset
from tf_syncdist.training.data.order.input_order import InputOrder
from tf_syncdist.training.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.training.data.order.own_data import WorkerPart
from tf_syncdist.training.data.order.summary import summarize
from tf_syncdist.training.data.passes import Passes
from tf_syncdist.training.data.seeker import Seeker
from tf_syncdist.training.data.skipping import SkippingInput
from tf_syncdist.training.data.source_choice import choose_source_plan
from tf_syncdist.training.data.sources import source_plan
from tf_syncdist.training.data.sources.batch_pieces import BatchSplitter, short_batch_of
from tf_syncdist.training.data.sources.part_builder import PartBuilder
from tf_syncdist.training.data.sources.piece_reader import AgreedInput
from tf_syncdist.training.data.sources.step_sizes import WINDOW, StepSizes
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.datasets import lifetime
from tf_syncdist.transport.session.session import Session

_log = logging.getLogger("tf_syncdist")


class JobInputs:
    """The state that all distributed inputs of one worker share.

    Args:
        session: The worker's session.
        controller: The strategy's step controller.

    Attributes:
        on_uneven_batch: Called when a custom loop gets a batch that does not divide evenly.
    """

    def __init__(self, session: Session, controller: Any) -> None:
        self.session = session
        self.controller = controller
        self.on_uneven_batch: Callable[[], None] = lambda: None
        self._numbers = itertools.count()

    def open(
        self,
        dataset: tf.data.Dataset,
        order: InputOrder,
        steps_per_epoch: int | None = None,
        spare_iterators: int = 0,
        source: source_plan.SourcePlan | None = None,
    ) -> "OpenInput":
        """Sets up the sharding of a dataset, and the order in which all workers read it."""
        dataset = sharding.in_order(dataset)
        pipeline = OrderedPipeline(
            order, dataset, spare_iterators, whole_batches=source is not None
        )
        summary = summarize(dataset, sharding.is_per_worker(dataset))
        if source is not None:
            # The plan depends on the sizes of files, which must be the same on all hosts.
            summary.sources ^= source_plan.signature(source)
        check = InputCheck(order.key, self.session.say_first_batch, summary, steps_per_epoch)
        rules = Rules(dataset, pipeline.randomness, defers_python=order.may_divide_python)
        streams = RandomStreams(order.worker, next(self._numbers))
        return OpenInput(pipeline, rules, streams, check, self.count_steps)

    def count_steps(self) -> int:
        return int(self.controller.run)

    def count_missed_steps(self) -> int:
        """Returns the distance to the last step that was surely over when this worker connected."""
        return int(self.session.wait_started().run) - 2 - self.count_steps()

    def is_replayed(self, step: int) -> bool:
        return bool(self.controller.replays(step))

    def knows_end_of_pass(self, step: int) -> bool:
        """Returns whether the job is still in the pass that contains `step`, or records its end."""
        state = self.session.job_state.message
        ends = (one for one in state.decided if one.kind == pb.PASS_ENDS)
        return state.entered_pass <= step or any(one.about <= step < one.step for one in ends)

    def announce(self, text: str) -> None:
        """Logs a message that all workers have, on one of them."""
        if self.controller.notices.speaks_for_job:
            _log.warning(text)

    def watch(
        self,
        dataset: tf.data.Dataset,
        ends: bool,
        is_common: bool = False,
        skips: bool = False,
        is_short: Callable[[], bool] = bool,
    ) -> tf.data.Dataset:
        """Lets workers agree on the end of an input, and skip the input of replayed steps.

        Args:
            dataset: This worker's batches.
            ends: Whether the input ends at a step that is not known in advance.
            is_common: Whether it has the same length on all workers.
            skips: Whether a worker that is behind skips batches.
            is_short: See `BatchChooser`.
        """
        if not (ends or skips):
            return dataset
        chooser = SkippingInput(self.session, self.controller, ends, is_common, skips, is_short)
        return chooser.watch(dataset)


@dataclasses.dataclass(frozen=True)
class OpenInput:
    """Everything that is needed to divide one dataset and to read it in the common order."""

    pipeline: OrderedPipeline
    rules: Rules
    streams: RandomStreams
    check: InputCheck
    count_steps: Callable[[], int]

    def passes(
        self,
        creates_own: bool = False,
        can_checkpoint: bool = False,
        rotation: Rotation | None = None,
    ) -> Passes:
        return Passes(
            self.pipeline,
            self.count_steps,
            self.check,
            creates_own,
            can_checkpoint,
            rotation,
            self.streams.states,
        )


class _LastStep:
    """A probe that also records whether the batches so far leave this worker out of a step."""

    def __init__(self, assignment: Assignment, check: InputCheck) -> None:
        self._assignment, self._check = assignment, check
        self._lacks_piece = False

    def __call__(
        self, number: tf.Tensor, raw: Sampler, prepared: Sampler | None = None
    ) -> tf.Tensor:
        recorded = python_int(self._record, self._assignment.lacks_last_piece(number))
        return after(self._check(number, raw, prepared), recorded)

    def _record(self, lacks_piece: np.bool_) -> np.int64:
        self._lacks_piece = bool(lacks_piece)
        return np.int64(0)

    def lacks_piece(self) -> bool:
        return self._lacks_piece


class ReplicaInput:
    """Builds one input of `SyncReplicasStrategy` as its `InputPlan` says.

    Args:
        dataset: The program's global batches.
        order: The common order of the input.
        fit: How `fit` reads it; `None` in a custom loop.
        job: The worker's inputs.
        layout: How batches are spread.
        assignment: Which piece of each batch this worker takes.
        find_preparer: Returns the `Preparer` with which elastic steps preprocess their rows.

    Attributes:
        plan: The decisions about this input.
        source: Where the pipeline is cut, if the strategy divides it at its source.
        preparer: How the steps of an elastic job prepare their rows, if they do.
    """

    def __init__(
        self,
        dataset: tf.data.Dataset,
        order: InputOrder,
        fit: FitInput | None,
        job: JobInputs,
        layout: ReplicaLayout,
        assignment: Assignment,
        find_preparer: Callable[[Rules, RandomStreams, tf.data.Dataset], Any],
    ) -> None:
        self._fit, self._job, self._layout = fit, job, layout
        self._dataset, self._order, self._assignment = dataset, order, assignment
        self.source = self._plan_source() if layout.whole_batches else None
        facts = DatasetFacts(
            int(dataset.cardinality()),
            sharding.is_per_worker(dataset),
            sharding.is_unsharded(dataset),
            is_cut=self.source is not None,
        )
        self.plan = plan = plan_input(facts, fit, layout)
        _log.info("input plan: %s", plan)
        controller = job.controller
        if plan.warning:
            controller.say_once(plan.warning)

        is_arrays = fit is not None and fit.array_batches is not None
        steps_per_epoch = fit.steps_per_epoch if fit else None
        self._input = job.open(
            dataset.repeat() if is_arrays else dataset,
            order,
            steps_per_epoch or (plan.batches if plan.batches > 0 else None),
            spare_iterators=fit.spare_iterators(plan.batches) if fit else 0,
            source=self.source,
        )
        self.preparer: Any = None
        if plan.division is Division.PREPARED_IN_STEP:
            self.preparer = find_preparer(self._input.rules, self._input.streams, dataset)
        self._skip_control = None
        if plan.replayed is ReplayedInput.SKIPPED:
            self._skip_control = SkipControl(lambda: controller.replays(controller.run))
        self._last_step: _LastStep | None = None
        is_sliced = plan.division in (Division.SLICE, Division.LOOP_SLICE)
        if is_sliced and plan.agrees_on_end and assignment.skips_batches:
            self._last_step = _LastStep(assignment, self._input.check)
            controller.say_once(
                input_warnings.shorter_passes(layout.pieces, assignment.num_workers)
            )
        if is_sliced and 0 < plan.batches * layout.pieces < assignment.num_workers:
            controller.say_once(input_warnings.TOO_FEW_BATCHES)
        self._divided = self._divide(assignment)

    def _plan_source(self) -> source_plan.SourcePlan | None:
        count = self._assignment.num_workers
        return choose_source_plan(self._dataset, self._order, self._fit, self._layout, count)

    def repeated_work(self) -> tuple[list[str], list[str]]:
        """Names the work that all workers repeat, and the part that `whole_batches` divides."""
        if sharding.is_per_worker(self._dataset):
            return [], []
        source = self.source if self._layout.whole_batches else self._plan_source()
        repeated = remaining = repeated_work.in_slices(self._dataset, self._divided.dataset)
        if source is not None:
            remaining = repeated_work.among(self._dataset, source_plan.common_nodes(source))
        if self.source is not None:
            repeated = remaining
        return [*repeated.values()], [
            name for key, name in repeated.items() if key not in remaining
        ]

    def _divide(self, assignment: Assignment) -> Divided:
        opened, plan = self._input, self.plan
        if plan.division is Division.OWN_SOURCE:
            return Divided(self._own_pieces())
        if self.preparer is not None:
            expected = self._job.controller.expected
            return Divided(self.preparer.dataset(expected, opened.check, plan.repeats))
        is_sliced_in_step = plan.division in (Division.IN_STEP, Division.PREPARED_IN_STEP)
        request = DivisionRequest(
            Assignment(1, 0, 1) if is_sliced_in_step else assignment,
            opened.streams,
            repeats=plan.repeats,
            with_shares=plan.with_shares,
            probe=self._last_step or opened.check,
            skip_control=self._skip_control,
            on_padding=self._warn_of_padding,
        )
        # Each change of the shares would have to fill the private caches again.
        if self._fit is not None and not self._layout.changes_shares:
            request = dataclasses.replace(request, keeps_cache=self._order.is_filled)
        divided = sharding.pieces_of_batches(opened.rules, request)
        if plan.division is not Division.LOOP_SLICE:
            return divided
        return dataclasses.replace(divided, dataset=map_elements(divided.dataset, self._for_loop))

    def _own_pieces(self) -> tf.data.Dataset:
        """Returns the pieces of the batches from this worker's part of the source."""
        plan, assignment, dataset = self.plan, self._assignment, self._input.rules.dataset
        rows.check_static_rows(adapter.zipped(dataset))
        turns = self._fit.turns if self._fit else None
        splitter = BatchSplitter(
            assignment.pieces,
            assignment.worker,
            plan.agrees_on_sizes,
            self._warn_of_padding,
            turns,
            omits_empty=turns is None and not assignment.skips_batches,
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
        opened, part = (
            self._input,
            WorkerPart(self._assignment.worker, self._assignment.num_workers),
        )
        opened.check.compare()
        if source_plan.drops_own_remainders(source):
            self._job.controller.say_once(input_warnings.OWN_REMAINDERS)
        # Repeating the pieces instead of the batches keeps the number of steps in a pass.
        one_pass = source_plan.without_last_repeat(source)
        repeats = self.plan.repeats or one_pass is not None
        source, length = one_pass or (source, self.plan.batches)
        short_batch = short_batch_of(source, length, part.num_workers)
        if length == tf.data.INFINITE_CARDINALITY or (repeats and short_batch is None):
            # A resume can then compute how many batches precede a step.
            splitter = dataclasses.replace(splitter, omits_empty=False)
        batches = PartBuilder(part, opened.rules, opened.streams, opened.check).build(source)
        pieces = dataclasses.replace(splitter, short_batch=short_batch).split(batches)
        return sharding.in_order(pieces.repeat() if repeats else pieces)

    def _any_piece(self) -> rows.Part:
        """Returns a piece of the script's first batch, for a worker whose part is used up."""
        batch = peeking.first_without_caches(self._dataset, self._order)
        if batch is None:
            raise ValueError(input_warnings.empty_part(self._assignment.worker))
        splitter = BatchSplitter(self._assignment.pieces, with_sizes=True)
        pieces = splitter.split(tf.data.Dataset.from_tensors(batch))
        return next(lifetime.iterate(rows.split(pieces, len(self._layout.devices))))

    def _agreed_input(self) -> AgreedInput | None:
        if self._fit is None or not self.plan.agrees_on_sizes:
            return None
        job = self._job
        return AgreedInput(
            StepSizes(job.session, job.controller, self._order.key, self.plan.is_open_ended),
            job.count_missed_steps,
            self._any_piece,
            has_static_size=rows.static_size(self._dataset.element_spec) is not None,
            steps_per_execution=self._fit.steps_per_execution,
        )

    def _warn_of_padding(self) -> None:
        self._job.controller.say_once(input_warnings.REPEATED_EXAMPLES, is_common=False)

    def _for_loop(self, part: rows.Part) -> Any:
        """Returns the batch of a custom loop, which knows nothing of shares and placeholders."""
        replicas = self._layout.pieces * len(self._layout.devices)
        is_uneven = rows.row_count(part.extent) % replicas != 0
        return reporting(rows.without_placeholder(part), is_uneven, self._job.on_uneven_batch)

    def distribute(self, on_iter: Callable[[], None], start: InputStart | None) -> WorkerDataset:
        """Returns this worker's shard of the input, split among its devices.

        Args:
            on_iter: Called whenever an iteration begins.
            start: Where the first iteration begins; `None` in a loop that cannot resume.
        """
        plan, own = self.plan, self._divided.dataset
        creates_own = plan.division is Division.OWN_SOURCE
        if self.source is not None:
            creates_own = any(map(source_plan.calls_python, source_plan.own_nodes(self.source)))
        passes = self._input.passes(creates_own, rotation=self._assignment.rotation)
        seeker = None
        if start is not None:
            seeker = Seeker(
                start,
                self._fit,
                plan.batches,
                plan.repeats,
                self._input.rules,
                passes,
                own,
                self._for_steps,
                self._job,
                is_aligned=self._layout.waits_for_all,
                skips_replayed=self._divided.can_skip,
                only_seeks=plan.agrees_on_sizes,
            )
        return WorkerDataset(
            self._for_steps(own),
            plan.reading,
            on_iter,
            passes,
            seeker,
            self._skip_control if self._divided.can_skip else None,
            spec=self.preparer and self.preparer.spec,
            agreed=self._agreed_input(),
        )

    def _for_steps(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        plan = self.plan
        keeps_batches = plan.replayed is ReplayedInput.KEPT
        is_short = self._last_step.lacks_piece if self._last_step else bool
        dataset = self._job.watch(
            dataset, plan.agrees_on_end, not plan.has_own_batches, keeps_batches, is_short
        )
        dataset = rows.split(
            dataset, len(self._layout.devices), min_rows=int(self._fit is not None)
        )
        # The pipeline prepares the next window while the steps of this one run.
        return dataset.prefetch(WINDOW) if plan.agrees_on_sizes else dataset
