"""Splits the first pass over a divided source in two, so that the shares can change in between.

The workers' parts cannot change within a pass, because no worker knows which records another one
has trained on and which are still in its shuffle buffer. So the job first trains on a small *head*
of the source as if it were a pass of its own, and then on the *rest*. Together they contain each
example once.
"""

import dataclasses

import tensorflow as tf

from tf_syncdist.data.batches.sections import Section
from tf_syncdist.data.division.rules import can_be_reread
from tf_syncdist.data.sources import record_files
from tf_syncdist.data.sources.source_plan import (
    Cut,
    SourcePlan,
    cuts_of,
    map_cuts,
    own_nodes,
)
from tf_syncdist.tf_internals.datasets import nodes

# Automatic shares are first chosen after this many steps, because an epoch may take hours.
_TRIAL_STEPS = 10
# The head takes records from this many of each worker's files.
_HEAD_FILES = 16


def head_steps(num_workers: int) -> int:
    """Returns the length of the head, which has the same number of batches for each worker."""
    return -(-_TRIAL_STEPS // num_workers) * num_workers


def can_split(plan: SourcePlan) -> bool:
    """Returns whether a number of elements at the plan's cut yields a known number of batches."""
    cut, *others = cuts_of(plan)
    # Errors are rare enough.
    allowed = (*nodes.ONE_TO_ONE, "IgnoreErrors", "Shuffle")
    remaining = [node for node in own_nodes(plan) if nodes.kind(node) not in allowed]
    if cut.own_files and remaining and record_files.reads_records(remaining[0]):
        del remaining[0]
    is_batched_once = len(remaining) <= 1 and all(nodes.kind(n) in nodes.BATCHES for n in remaining)
    is_finite = cut.node.cardinality() != tf.data.INFINITE_CARDINALITY
    repeats = any(nodes.kind(each.node) == "Repeat" for each in cut.moved)
    is_single_pass = is_finite and not (others or repeats or cut.files is not None)
    return is_single_pass and is_batched_once and can_be_reread(cut.node)


def section_of(plan: SourcePlan, section: Section, num_workers: int) -> SourcePlan:
    """Returns the plan for the head or the rest, given the plan for equal parts of a whole pass."""
    batchings = [node for node in own_nodes(plan) if nodes.kind(node) in nodes.BATCHES]
    size = nodes.argument(batchings[0], "batch_size") if batchings else 1
    count = head_steps(num_workers) * size

    def limit(cut: Cut) -> Cut:
        head = _records_by_file(cut.owners, count // num_workers) if cut.owners else (count,)
        return dataclasses.replace(cut, section=section, head=head)

    return map_cuts(plan, limit)


def batches_in(section: Section, batches: int, num_workers: int) -> int:
    """Returns the length of a section, given that of a pass, which is negative if unknown."""
    if batches < 0 or section is Section.WHOLE:
        return batches
    return head_steps(num_workers) if section is Section.HEAD else batches - head_steps(num_workers)


def _records_by_file(owners: tuple[int, ...], per_worker: int) -> tuple[int, ...]:
    counts = [0] * len(owners)
    for worker in set(owners):
        files = [file for file, owner in enumerate(owners) if owner == worker][:_HEAD_FILES]
        for place, file in enumerate(files):
            counts[file] = (per_worker + place) // len(files)
    return tuple(counts)
