"""Splits the first pass over a divided source in two, so that the shares can change in between.

The workers' parts cannot change within a pass, because no worker knows which records another one
has trained on and which are still in its shuffle buffer. So the job first trains on a small *head*
of the source as if it were a pass of its own, and then on the *rest*. Together they contain each
example once. If the pipeline shuffles after the cut, the head is a sample of the elements that
would have filled the workers' buffers. If it repeats, whole passes follow the rest.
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
# Stands for a shuffle buffer without a limit.
_MAX_BUFFERED = 2**30


def head_steps(num_workers: int) -> int:
    """Returns the length of the head, which has the same number of batches for each worker."""
    return -(-_TRIAL_STEPS // num_workers) * num_workers


def can_split(plan: SourcePlan) -> bool:
    """Returns whether a number of elements at the plan's cut yields a known number of batches."""
    cut, *others = cuts_of(plan)
    # Errors are rare enough.
    allowed = (*nodes.ONE_TO_ONE, "IgnoreErrors", "Shuffle")
    remaining = [n for n in own_nodes(plan) if not (nodes.kind(n) in allowed or is_endless(n))]
    if cut.own_files and remaining and record_files.reads_records(remaining[0]):
        del remaining[0]
    is_batched_once = len(remaining) <= 1 and all(nodes.kind(n) in nodes.BATCHES for n in remaining)
    # Counting the elements for a sample would advance the generator of a common shuffle.
    has_length = cut.node.cardinality() != tf.data.UNKNOWN_CARDINALITY
    can_sample = has_length or not (cut.varies and _buffered(plan))
    is_one_source = not others and cut.files is None
    return is_one_source and is_batched_once and can_sample and can_be_reread(cut.node)


def is_endless(node: tf.data.Dataset) -> bool:
    return nodes.kind(node) == "Repeat" and nodes.argument(node, "count") < 0


def section_of(plan: SourcePlan, section: Section, num_workers: int) -> SourcePlan:
    """Returns the plan for the head or the rest, given the plan for equal parts of a whole pass."""
    batchings = [node for node in own_nodes(plan) if nodes.kind(node) in nodes.BATCHES]
    size = nodes.argument(batchings[0], "batch_size") if batchings else 1
    count = head_steps(num_workers) * size
    buffered = _buffered(plan) if section in (Section.HEAD, Section.REST) else 0

    def limit(cut: Cut) -> Cut:
        head: tuple[int, ...] = (count,)
        if cut.owners:
            head = _records_by_file(cut.owners, count // num_workers, spreads=buffered > 0)
        window = -(-buffered * num_workers // sum(map(bool, head)))
        return dataclasses.replace(cut, section=section, head=head, window=window)

    return map_cuts(plan, limit)


def later_passes(plan: SourcePlan) -> SourcePlan:
    """Returns the plan for the passes after the first, given the plan for its rest."""
    has_reader = any(map(record_files.reads_records, own_nodes(plan)))

    def whole(cut: Cut) -> Cut:
        if cut.owners and not has_reader:
            # The reader follows, and expects each name with the length of its head.
            return dataclasses.replace(cut, head=(0,) * len(cut.head))
        return dataclasses.replace(cut, section=Section.WHOLE)

    return map_cuts(plan, whole)


def _buffered(plan: SourcePlan) -> int:
    """Returns from how many of a worker's examples its shuffles draw the first batches."""
    total, size = 0, 1
    for node in own_nodes(plan):
        if record_files.reads_records(node):
            total = 0  # The earlier ones shuffle the names of files.
        elif nodes.kind(node) in nodes.BATCHES:
            size = nodes.argument(node, "batch_size")
        elif nodes.kind(node) == "Shuffle":
            capacity = nodes.argument(node, "buffer_size")
            total += size * capacity if capacity > 0 else _MAX_BUFFERED
    return min(total, _MAX_BUFFERED)


def batches_in(section: Section, batches: int, num_workers: int) -> int:
    """Returns the length of a section, given that of a pass, which is negative if unknown."""
    if batches < 0 or section is Section.WHOLE:
        return batches
    return head_steps(num_workers) if section.is_head else batches - head_steps(num_workers)


def _records_by_file(owners: tuple[int, ...], per_worker: int, spreads: bool) -> tuple[int, ...]:
    counts = [0] * len(owners)
    for worker in set(owners):
        files = [file for file, owner in enumerate(owners) if owner == worker]
        files = files[:: -(-len(files) // _HEAD_FILES)] if spreads else files[:_HEAD_FILES]
        for place, file in enumerate(files):
            counts[file] = (per_worker + place) // len(files)
    return tuple(counts)
