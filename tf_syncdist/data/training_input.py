"""Turns the program's dataset into the `WorkerDataset` of one worker of a multi-worker job."""

import dataclasses
import logging
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.data import input_warnings, repeated_work, sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.assignment import Assignment as Assignment
from tf_syncdist.data.batches.elements import after, map_elements, python_int, reporting
from tf_syncdist.data.batches.fingerprints import InputCheck, Sampler
from tf_syncdist.data.batches.rotation import Rotation as Rotation
from tf_syncdist.data.call_input import CallInput
from tf_syncdist.data.change_limits import ChangeLimits as ChangeLimits
from tf_syncdist.data.division.divider import Divided, DivisionRequest
from tf_syncdist.data.division.skip_control import SkipControl
from tf_syncdist.data.elastic_batches import preparer_of
from tf_syncdist.data.input_plan import (
    UNKNOWN_LENGTH,
    DatasetFacts,
    Division,
    FitInput,
    InputStart,
    ReplayedInput,
    ReplicaLayout,
    plan_input,
)
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.job_inputs import JobInputs
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.per_worker_input import PerWorkerInput
from tf_syncdist.data.reshuffling import has_fixed_parts as has_fixed_parts
from tf_syncdist.data.reshuffling import moves_examples as moves_examples
from tf_syncdist.data.scheduled_rows import ScheduledRows
from tf_syncdist.data.seeker import Seeker
from tf_syncdist.data.seeking.pipeline_facts import can_be_restarted
from tf_syncdist.data.source_choice import choose_source_plan, follow_shares, has_divisible_source
from tf_syncdist.data.source_input import SourceInput
from tf_syncdist.data.sources import source_plan
from tf_syncdist.data.sources.piece_reader import AgreedInput
from tf_syncdist.data.sources.step_sizes import WINDOW, StepSizes
from tf_syncdist.data.sources.torch_loaders import is_loader
from tf_syncdist.data.step_rows import StepRows as StepRows
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.grain_datasets import is_grain

_log = logging.getLogger("tf_syncdist")


class _LastStep:
    """A probe that also records whether the batches so far leave this worker out of a step."""

    def __init__(self, assignment: Assignment, check: InputCheck) -> None:
        self._assignment, self._check = assignment, check
        self._lacks_piece = False

    def __call__(
        self,
        number: tf.Tensor,
        raw: Sampler,
        prepared: Sampler | None = None,
        hasher: Sampler | None = None,
    ) -> tf.Tensor:
        recorded = python_int(self._record, self._assignment.lacks_last_part(number))
        return after(self._check(number, raw, prepared, hasher), recorded)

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

    Attributes:
        plan: The decisions about this input.
        source: Where the pipeline is cut, if the strategy divides it at its source.
        preparer: How the steps of an elastic job prepare their rows, if they do.
        step_rows: Selects the rows of each step, if the shares may change at any step.
    """

    def __init__(
        self,
        dataset: tf.data.Dataset,
        order: InputOrder,
        fit: FitInput | None,
        job: JobInputs,
        layout: ReplicaLayout,
        assignment: Assignment,
    ) -> None:
        self._fit, self._job, self._layout = fit, job, layout
        self._dataset, self._order, self._assignment = dataset, order, assignment
        # Workers compare the plan for equal parts, which does not change when the shares do.
        equal = self._plan_source(dataset) if layout.whole_batches else None
        self.source = equal and follow_shares(equal, dataset, order, fit, layout, assignment)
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
            controller.notices.say_once(plan.warning)

        is_arrays = fit is not None and fit.array_batches is not None
        steps_per_epoch = fit.steps_per_epoch if fit else None
        self._input = job.open(
            dataset.repeat() if is_arrays else dataset,
            order,
            steps_per_epoch or (plan.batches if plan.batches > 0 else None),
            spare_iterators=fit.spare_iterators(plan.batches) if fit else 0,
            source=equal,
            has_turns=bool(fit and fit.turns),
            is_sample=bool(steps_per_epoch) or plan.batches != UNKNOWN_LENGTH,
        )
        if fit is not None:
            # With a cutoff, a rejoining worker continues at a position of its own.
            self._input.check.is_positioned = layout.waits_for_all
            self._input.check.is_real = fit.is_real
        self.preparer: Any = None
        if plan.division is Division.PREPARED_IN_STEP:
            self.preparer = preparer_of(self._input.rules, self._input.streams, dataset)
        self.step_rows: StepRows | None = None
        if plan.division is Division.SCHEDULED_SLICE:
            rules, streams = self._input.rules, self._input.streams
            self.step_rows = ScheduledRows(rules, streams, assignment, len(layout.devices))
        self._skip_control = None
        # Skipping would rewrite the pipeline, and give each worker its own random numbers.
        if plan.replayed is ReplayedInput.SKIPPED and assignment.num_workers > 1:
            self._skip_control = SkipControl(lambda: controller.replays(controller.run))
        self._last_step: _LastStep | None = None
        is_sliced = plan.division in (Division.SLICE, Division.LOOP_SLICE)
        if is_sliced and plan.agrees_on_end and assignment.skips_batches:
            self._last_step = _LastStep(assignment, self._input.check)
            controller.notices.say_once(
                input_warnings.shorter_passes(layout.pieces, assignment.num_workers)
            )
        if is_sliced and 0 < plan.batches * layout.pieces < assignment.num_workers:
            controller.notices.say_once(input_warnings.TOO_FEW_BATCHES)
        self._own: SourceInput | PerWorkerInput | None = None
        if plan.division is Division.OWN_SOURCE:
            self._own = SourceInput(
                self._input,
                self.source,
                plan,
                fit,
                job,
                assignment,
                len(layout.devices),
                layout.changes_shares,
            )
        elif plan.division is Division.OWN_BATCHES:
            self._own = PerWorkerInput(self._input, plan, fit, job, assignment, len(layout.devices))
        self._divided = self._divide(assignment)
        if self._divided.recipe is not None:
            self.step_rows = StepRows(self._divided.recipe, assignment, len(layout.devices))

    def _plan_source(self, dataset: tf.data.Dataset) -> source_plan.SourcePlan | None:
        count = self._assignment.num_workers
        return choose_source_plan(dataset, self._order, self._fit, self._layout, count)

    def own_caches(self) -> list[tf.data.Dataset]:
        """Returns the caches that hold only this worker's part of a divided source."""
        own = [] if self.source is None else source_plan.own_nodes(self.source)
        return [node for node in own if nodes.kind(node) in nodes.CACHES]

    def repeated_work(
        self, script: tf.data.Dataset, tries_source: bool = True
    ) -> tuple[list[str], list[str]]:
        """Names the work that all workers repeat, and the part that `whole_batches` divides.

        Args:
            script: The dataset as the script has passed it, without the nodes of `fit`.
            tries_source: Whether to determine that part, which is otherwise empty.
        """
        if sharding.is_per_worker(script):
            return [], []
        source = self.source
        if tries_source and not self._layout.whole_batches:
            # With that option, peeking at a batch hides the source only if it cannot restart.
            source = self._plan_source(script if can_be_restarted(script) else self._dataset)
        repeated = remaining = repeated_work.in_slices(script, self._divided.dataset)
        if source is not None:
            remaining = repeated_work.among(script, source_plan.common_nodes(source))
        if self.source is not None:
            repeated = remaining
        cached = repeated_work.before_filled_caches(script, self._order.is_filled)
        keys = [key for key in repeated if key not in cached]
        divisible = [key for key in keys if key not in remaining]
        return [repeated[key] for key in keys], [repeated[key] for key in divisible]

    def _divide(self, assignment: Assignment) -> Divided:
        opened, plan = self._input, self.plan
        if self._own is not None:
            # `distribute` builds the pieces, so that this object keeps no replaced cache alive.
            return Divided(self._dataset)
        if isinstance(self.step_rows, ScheduledRows):
            return Divided(self.step_rows.dataset(opened.check, plan.repeats))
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
            with_raw=plan.selects_rows,
        )
        if self._fit is not None:
            request = dataclasses.replace(request, keeps_cache=self._order.is_filled)
        divided = sharding.pieces_of_batches(opened.rules, request)
        if plan.division is not Division.LOOP_SLICE:
            return divided
        return dataclasses.replace(divided, dataset=map_elements(divided.dataset, self._for_loop))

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
        plan = self.plan
        own = self._divided.dataset if self._own is None else self._own.pieces()
        creates_own = self._own is not None and self._own.divides_python
        passes = self._input.passes(creates_own, rotation=self._assignment.rotation)
        if self._fit is None and plan.agrees_on_end:
            passes.on_exhausted = self._job.check_pass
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
        dataset = WorkerDataset(
            self._for_steps(own),
            plan.reading,
            on_iter,
            passes,
            seeker,
            self._skip_control if self._divided.can_skip else None,
            spec=self.preparer and self.preparer.spec,
            agreed=self._agreed_input(),
        )
        if self.step_rows is not None:
            dataset.select = self.step_rows.select
        return dataset

    def _agreed_input(self) -> AgreedInput | None:
        if self._own is None or self._fit is None or not self.plan.agrees_on_sizes:
            return None
        job, key = self._job, self._order.key
        is_head = self.plan.division is Division.OWN_SOURCE and self._assignment.section.is_head
        return AgreedInput(
            StepSizes(job.session, job.controller, key, self.plan.is_open_ended, is_head),
            job.count_missed_steps,
            self._own.any_piece,
            has_static_size=rows.static_size(self._input.rules.dataset.element_spec) is not None,
            steps_per_execution=self._fit.steps_per_execution,
        )

    def _for_steps(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        plan, order = self.plan, self._order
        keeps_batches = plan.replayed is ReplayedInput.KEPT
        is_short = self._last_step.lacks_piece if self._last_step else bool
        # With backup workers, the workers' numbers of pieces may differ.
        has_equal_lengths = not (plan.has_own_batches or self._assignment.skips_batches)
        dataset = self._job.watch(
            dataset,
            plan.agrees_on_end,
            is_common=not plan.has_own_batches,
            skips=keeps_batches,
            is_short=is_short,
            must_read=lambda index: plan.loses_skipped_draws and order.needs_batch(index),
            is_loop=self._fit is None,
            pads_with_empty=plan.has_own_batches and self._fit is None,
            key=order.key if has_equal_lengths else None,
        )
        if not (self._fit and self._fit.has_replica_batches):
            min_rows = int(self._fit is not None)
            dataset = rows.split(dataset, len(self._layout.devices), min_rows)
        # The pipeline prepares the next window while the steps of this one run.
        return dataset.prefetch(WINDOW) if plan.agrees_on_sizes else dataset


def find_repeated_work(
    call: CallInput, divided: ReplicaInput, num_workers: int, tries_source: bool = True
) -> tuple[list[str], list[str]]:
    """Names the work that all workers repeat, and the part that `whole_batches=True` divides.

    That part is determined only with `tries_source`, which may look up the sizes of many files.
    """
    data = call.data
    if isinstance(data, tf.data.Dataset):
        try:
            return divided.repeated_work(data, tries_source)
        except tf.errors.OpError:
            return [], []  # Training must not fail because the size of a file is unavailable.
    if call.examples is not None or divided.plan.has_own_batches:
        return [], []
    repeated = [_name_of(data)]
    return repeated, repeated * (tries_source and has_divisible_source(data, num_workers))


def _name_of(data: object) -> str:
    if isinstance(data, keras.utils.PyDataset):
        return f"`{type(data).__name__}.__getitem__`"
    if is_loader(data):
        return "the `DataLoader`"
    return "the Grain pipeline" if is_grain(data) else "the generator"
