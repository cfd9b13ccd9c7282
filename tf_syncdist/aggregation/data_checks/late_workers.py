"""Decides whether a worker that has joined late reads other data than the job. No I/O.

Of two processes that differ, the one that has joined later is refused. A refusal costs the job a
worker, so it needs proof: the difference must be one that the workers which started together lack,
and one that augmentation, rounding or another directory cannot explain.
"""

import copy
import math
from typing import NamedTuple

from tf_syncdist.aggregation.data_checks import example_sets
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Two machines may round the same preprocessing differently.
_ROUNDING = 1e-5

_OTHER_FILES = (
    "its training data has other files or labels than the job's, or has them in another order"
)
_OTHER_SIZES = "the sizes of its record files differ from those that the job has divided"
_OTHER_CONTENTS = "its files or arrays have other contents than the job's"
_OTHER_ORDER = (
    "its input yields other batches than the job's. Either the data has changed, or the order "
    "depends on a state that a new process lacks, such as a counter or a random generator inside a "
    "generator function. Derive the order from the epoch and the global random generators"
)


class Refusal(NamedTuple):
    """The process that is refused, and a phrase that says why."""

    worker: int
    joined_at: int
    cause: str


def check_outline(
    record: pb.InputRecord | None, worker: int, outline: pb.InputOutline
) -> tuple[pb.InputRecord, Refusal | None]:
    """Returns the input's record after a worker's outline, and the refusal that follows, if any."""
    if record is None:
        return pb.InputRecord(outline=outline, worker=worker), None
    reports = [(record.worker, record.outline), (worker, outline)]
    (senior, of_senior), (junior, of_junior) = sorted(reports, key=lambda one: one[1].joined_at)
    record = copy.deepcopy(record)
    record.worker = senior
    record.outline.CopyFrom(of_senior)
    is_equal = (of_senior.size, of_senior.hash) == (of_junior.size, of_junior.hash)
    record.outlines_differ |= not is_equal and of_senior.joined_at == of_junior.joined_at
    if is_equal or record.outlines_differ:
        return record, None
    cause = _OTHER_FILES
    if of_junior.size != of_senior.size:
        change = "grown" if of_junior.size > of_senior.size else "shrunk"
        cause = f"its training data has {change} since the job started"
    return record, Refusal(junior, of_junior.joined_at, cause)


def check_order(worker: int, outline: pb.InputOutline, of_job: pb.InputOutline) -> Refusal | None:
    """Refuses a late worker that has most of the job's examples, but at other positions."""
    if not example_sets.has_other_order(outline.examples, of_job.examples):
        return None
    return Refusal(worker, outline.joined_at, "its training data has another order than the job's")


def check_batch(
    record: pb.InputRecord, of_junior: pb.FirstBatch, of_senior: pb.FirstBatch, has_problem: bool
) -> tuple[pb.InputRecord, str]:
    """Returns the input's record after two fingerprints of a batch, and a cause for a refusal.

    Args:
        record: The record so far.
        of_junior: The fingerprint of the process that has not joined earlier than the other.
        of_senior: The other one.
        has_problem: Whether the difference between them deserves a warning.
    """
    record, own, other = copy.deepcopy(record), of_junior.summary, of_senior.summary
    if own.is_per_worker or other.is_per_worker:
        return record, ""
    if of_junior.joined_at == of_senior.joined_at:
        record.batches_agree |= not has_problem and bool(of_junior.tensors)
        record.batches_differ |= has_problem
    if not has_problem or record.batches_differ:
        return record, ""
    if own.owners != other.owners:
        return record, _OTHER_SIZES
    # With an equal outline, other sources mean another directory, or other rounding.
    if own.sources != other.sources or not _has_other_examples(of_junior, of_senior):
        return record, ""
    if not own.calls_python:
        return record, _OTHER_CONTENTS
    return record, _OTHER_ORDER if record.batches_agree else ""


def _has_other_examples(one: pb.FirstBatch, other: pb.FirstBatch) -> bool:
    """Returns whether two batches share no tensor that says anything about their examples."""
    pairs = list(zip(one.tensors, other.tensors, strict=False))
    equal = [a for a, b in pairs if a.hash == b.hash or (a.is_float and _is_close(a, b))]
    # Threads that augment may have drawn the same numbers on two workers only by chance.
    if one.summary.has_threads and not any(a.varies and not a.is_float for a, _ in pairs):
        return False
    return len(equal) < len(pairs) and not any(tensor.varies for tensor in equal)


def _is_close(one: pb.BatchTensor, other: pb.BatchTensor) -> bool:
    return math.isclose(one.checksum, other.checksum, rel_tol=_ROUNDING)
