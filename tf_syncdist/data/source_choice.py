"""Decides whether `whole_batches=True` divides an input at its source, or slices as by default."""

import dataclasses
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data import repeated_work, sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.division import divider
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import RandomStreams
from tf_syncdist.data.input_plan import FitInput, ReplicaLayout, can_agree_on_sizes
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.randomness import Randomness
from tf_syncdist.data.sources import source_shares, torch_loaders, trial_split
from tf_syncdist.data.sources.source_plan import SourcePlan, common_nodes
from tf_syncdist.data.sources.source_planner import (
    SourceLimits,
    earliest_cuts,
    plan_source,
)
from tf_syncdist.tf_internals import grain_datasets, input_adapter
from tf_syncdist.tf_internals.datasets import nodes


def choose_source_plan(
    dataset: tf.data.Dataset,
    order: InputOrder,
    fit: FitInput | None,
    layout: ReplicaLayout,
    num_workers: int,
) -> SourcePlan | None:
    """Returns the plan for equal parts of a pipeline; `None` if slicing divides more work."""
    is_of_keras = fit is not None and (fit.array_batches is not None or fit.is_python)
    has_rows = any(map(rows.has_batch_axis, tf.nest.flatten(dataset.element_spec)))
    if is_of_keras or sharding.is_per_worker(dataset) or not has_rows:
        return None
    # A batch with fewer examples than pieces would last for too few steps.
    if (input_adapter.static_batch_size(dataset) or layout.pieces) < layout.pieces:
        return None
    plan = plan_source(dataset, _limits(dataset, order, fit, layout, num_workers))
    common = [] if plan is None else common_nodes(plan)
    if not any(nodes.kind(node) in nodes.MAPS for node in common):
        return plan
    rules = Rules(dataset, Randomness(dataset), order.may_divide_python)
    request = divider.DivisionRequest(Assignment(layout.pieces, 0, num_workers), RandomStreams(0))
    with_slices = repeated_work.in_slices(dataset, divider.divide(rules, request).dataset)
    return None if with_slices.keys() < repeated_work.among(dataset, common).keys() else plan


def follow_shares(
    equal: SourcePlan,
    dataset: tf.data.Dataset,
    order: InputOrder,
    fit: FitInput | None,
    layout: ReplicaLayout,
    assignment: Assignment,
) -> SourcePlan:
    """Adapts the result of `choose_source_plan` to the shares and the section of an assignment."""
    count, plan = assignment.num_workers, equal
    if assignment.section:
        plan = trial_split.section_of(plan, assignment.section, count)
    if not assignment.shares:
        return plan
    plan = source_shares.with_files_by_shares(plan, assignment.shares)
    # The rest of a pass must be cut where its head was.
    if assignment.section or source_shares.has_balanced_files(plan):
        return plan
    limits = _limits(dataset, order, fit, layout, count)
    return earliest_cuts(dataset, dataclasses.replace(limits, divides_files=False))


def _limits(
    dataset: tf.data.Dataset,
    order: InputOrder,
    fit: FitInput | None,
    layout: ReplicaLayout,
    num_workers: int,
) -> SourceLimits:
    is_one_pass = (fit.steps_per_epoch if fit else None) in (None, int(dataset.cardinality()))
    return SourceLimits(
        num_workers,
        reads_to_end=can_agree_on_sizes(fit, layout) and is_one_pass,
        drops_examples=not layout.waits_for_all,
        is_filled=None if fit is None else order.is_filled,
    )


def has_divisible_source(data: Any, num_workers: int) -> bool:
    """Returns whether workers can create their own batches of an input other than tf.data."""
    if isinstance(data, keras.utils.PyDataset):
        return (data.num_batches or 0) >= num_workers
    if torch_loaders.is_loader(data):
        return torch_loaders.count_indexed_batches(data) >= num_workers
    is_grain = grain_datasets.is_grain(data)
    return is_grain and grain_datasets.own_part(data, 0, num_workers) is not None
