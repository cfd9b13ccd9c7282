"""Finds workers that get the same batches although each should read its own. No I/O."""

import collections
import dataclasses
from typing import NamedTuple

from tf_syncdist.aggregation.data_checks import example_sets
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Fewer equal batches can be chance, or synthetic data that repeats in one process too.
_MIN_BATCHES = 3
# The same for a script's own batches with so few values that other examples may have them too.
_MIN_SMALL_BATCHES = 6

_SAME_LABELS = (
    "should read their own data, but some tensors of their batches are equal. If the others "
    "differ only by random augmentation, the workers repeat each other's work. Shard the data"
)


class Finding(NamedTuple):
    """An error message if it `is_proven`; otherwise a warning that follows the workers' names."""

    text: str
    is_proven: bool


@dataclasses.dataclass
class _Matches:
    """How many batches of two workers had the same examples, and the first distinct ones."""

    count: int = 0
    distinct: set[tuple[int, ...]] = dataclasses.field(default_factory=set)


class RepeatedBatches:
    """Counts, for each pair of workers, the equal batches of one input."""

    def __init__(self) -> None:
        self._batches: collections.Counter[int] = collections.Counter()
        self._pairs: dict[tuple, _Matches] = collections.defaultdict(_Matches)

    def count(self, worker: int) -> None:
        """Records that `worker` has reported a batch. Call it before comparing that batch."""
        self._batches[worker] += 1

    def compare(
        self, worker: int, batch: pb.FirstBatch, other: int, of_other: pb.FirstBatch
    ) -> Finding | None:
        """Compares two batches at one place."""
        shared, summary = _shared_examples(batch, of_other), batch.summary
        if not shared:
            return None
        pair = min(worker, other), max(worker, other)
        is_proven = summary.has_turns or len(shared) == len(batch.tensors)
        matches = self._pairs[pair, is_proven]
        matches.count += 1
        if len(matches.distinct) < _MIN_SMALL_BATCHES:
            matches.distinct.add(shared)
        is_small = summary.is_per_worker and not any(each.is_telling for each in batch.tensors)
        if len(matches.distinct) < (_MIN_SMALL_BATCHES if is_small else _MIN_BATCHES):
            return None
        if 2 * matches.count <= min(self._batches[worker], self._batches[other]):
            return None
        if not is_proven:
            return Finding(_SAME_LABELS, False)
        if summary.is_per_worker:
            return Finding(example_sets.same_data(pair, "the same batches"), True)
        return Finding(
            "With `whole_batches=True`, each worker must get other examples from its part of the "
            f"input. Received: an input that gives workers {pair[0]} and {pair[1]} the same "
            "batches, as a dataset does that ignores its index. Select the examples by the index, "
            "or remove `whole_batches`.",
            True,
        )


def _shared_examples(one: pb.FirstBatch, other: pb.FirstBatch) -> tuple[int, ...]:
    """Returns the hashes by which two batches have the same examples; nothing if they differ."""
    pairs = zip(one.tensors, other.tensors, strict=False)
    equal = [a for a, b in pairs if a.hash == b.hash]
    if len(equal) < len(one.tensors):
        # The other tensors may be augmented. But workers that take turns with single examples have
        # equal labels anyway if the source is sorted by class.
        may_tell = one.summary.has_turns or one.summary.is_per_worker
        equal = [tensor for tensor in equal if tensor.is_telling and may_tell]
    return tuple(tensor.hash for tensor in equal)
