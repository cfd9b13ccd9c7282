"""Finds workers that read other data than the rest, by some batches of their inputs."""

from collections.abc import Callable, Sequence

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# A worker is hardly ever so many of them behind the others.
_MOST_BATCHES = 64


class FirstBatches(JobPart):
    """Compares what workers read, and tells the user of a difference once."""

    def __init__(self, shard: Shard, tell: Callable[[str], None]) -> None:
        super().__init__(shard)
        self._tell = tell
        # By input, pass and number.
        self._first: dict[tuple[int, int, int], tuple[int, Sequence[pb.BatchTensor]]] = {}
        self._is_said = False

    def _on_first_batch(self, worker: int, batch: pb.FirstBatch, *_: object) -> None:
        place = (batch.input, batch.input_pass, batch.batch)
        is_later = any(p[0] == place[0] and p < place for p in self._first)
        other, theirs = self._first.setdefault(place, (worker, batch.tensors))
        while len(self._first) > _MOST_BATCHES:
            del self._first[min(self._first)]
        difference = _difference(theirs, batch.tensors, is_later)
        if difference and not self._is_said:
            self._is_said = True
            self._tell(f"workers {min(worker, other)} and {max(worker, other)} {difference}")


def _difference(
    one: Sequence[pb.BatchTensor], other: Sequence[pb.BatchTensor], is_later: bool
) -> str:
    pairs = list(zip(one, other, strict=False))
    differing = [a for a, b in pairs if a != b]
    is_alike = len(one) == len(other) and all(a.is_float for a in differing)
    if is_alike and not differing:
        return ""
    if any(a == b and a.is_telling for a, b in pairs):
        # The same examples, whose numbers may be augmented at random.
        return "" if is_alike or is_later else _PREPARED
    return _READ


_READ = (
    "read different data: some batches of their training input differ. Each worker takes its part "
    "of a common order, so some examples are used twice and others never. Shuffle and split with "
    "the same seed on every worker, in one thread or with a generator of your own, such as "
    "numpy.random.default_rng(seed), and leave out `deterministic=False` in `map` and "
    "`interleave`. If each worker is to read data of its own, set the dataset's auto_shard_policy "
    "to OFF. (If only random augmentation makes the difference, all is well.)"
)
_PREPARED = (
    "prepare the same examples differently: the first batches of their training input agree only "
    "in part. One of them has perhaps adapted a layer such as TextVectorization to other data, and "
    "now the same number means different words. Adapt it to the same data on every worker, or "
    "give all of them one vocabulary."
)
