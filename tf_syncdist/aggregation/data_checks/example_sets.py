"""Compares the examples of two workers by their sketches, and names a proven fault. No I/O.

A fault needs proof, so a correct script must never lead to one. Random augmentation changes the
hashes of the examples, so that few are shared. Random sampling shares many only if it also repeats
many, which a shuffle or a split never does.
"""

from typing import NamedTuple

from tf_syncdist.proto import tf_syncdist_pb2 as pb

# With fewer different examples, two samples of them can be equal by chance.
_MIN_DISTINCT = 16
# A few random batches from a small dataset can overlap without repeating many examples.
_MIN_DISTINCT_OF_PASS = 64
# Sampling that shares half of its examples with another sample repeats over a quarter of them.
_MAX_REPEATED = 0.05

OWN_DATA_ADVICE = (
    "If each worker is meant to read its own data, use "
    "`strategy.distribute_datasets_from_function`."
)
_SAME_ORDER_ADVICE = (
    "Give every split and random generator, such as `numpy.random.default_rng`, the same seed on "
    "all workers, and do not let one worker alone draw from it. Sort every `set` and the results "
    "of `glob` and `os.listdir`."
)


class _Overlap(NamedTuple):
    """Fractions of the examples, which are estimated from the sampled ones."""

    shared: float
    moved: float
    repeated: float


def has_other_order(
    one: pb.ExampleSketch, other: pb.ExampleSketch, min_distinct: int = _MIN_DISTINCT
) -> bool:
    """Returns whether most examples are in both sequences, but not at the same positions."""
    if one.sequence == other.sequence:
        return False
    if _has_equal_examples(one, other):
        return True
    overlap = _overlap(one, other, min_distinct)
    return overlap is not None and overlap.moved > 0.5 and overlap.repeated <= _MAX_REPEATED


def has_same_examples(one: pb.ExampleSketch, other: pb.ExampleSketch) -> bool:
    """Returns whether nearly all examples are in both sequences, in any order."""
    if _has_equal_examples(one, other):
        return True
    overlap = _overlap(one, other, _MIN_DISTINCT_OF_PASS)
    return overlap is not None and overlap.shared > 0.9 and overlap.repeated <= _MAX_REPEATED


def _has_equal_examples(one: pb.ExampleSketch, other: pb.ExampleSketch) -> bool:
    is_varied = len(set(one.smallest)) >= min(_MIN_DISTINCT, max(one.count, 2))
    return is_varied and (one.count, one.sum) == (other.count, other.sum)


def _overlap(one: pb.ExampleSketch, other: pb.ExampleSketch, min_distinct: int) -> _Overlap | None:
    """Returns `None` if the sketches have too few examples to say anything."""
    # Below this hash, both sketches list all of their examples.
    truncated = [each.smallest[-1] for each in (one, other) if 0 < len(each.smallest) < each.count]
    limit = min(truncated, default=2**64)
    first, second = (
        [pair for pair in zip(each.smallest, each.positions, strict=False) if pair[0] < limit]
        for each in (one, other)
    )
    of_first, of_second = dict(first), dict(second)
    if min(len(of_first), len(of_second)) < min_distinct:
        return None
    shared = of_first.keys() & of_second.keys()
    moved = [example for example in shared if of_first[example] != of_second[example]]
    size = max(len(of_first), len(of_second))
    repeated = 1 - (len(of_first) + len(of_second)) / (len(first) + len(second))
    return _Overlap(len(shared) / size, len(moved) / size, repeated)


def outline_error(
    workers: tuple[int, int], one: pb.InputOutline, other: pb.InputOutline
) -> str | None:
    """Returns the error message if two workers' sources cannot yield the same batches."""
    sizes = one.size, other.size
    if one.size == other.size and one.examples.count and other.examples.count:
        sizes = one.examples.count, other.examples.count
    if sizes[0] != sizes[1]:
        return unequal_lengths(workers, *(f"sources of length {size}" for size in sizes))
    return other_order(workers) if has_other_order(one.examples, other.examples) else None


def pass_error(workers: tuple[int, int], one: pb.PassSummary, other: pb.PassSummary) -> str | None:
    """Returns the error message if two workers' summaries of a pass prove a fault."""
    if one.HasField("length"):
        return _length_error(workers, one.length, other.length)
    if one.is_own:
        is_same = has_same_examples(one.examples, other.examples)
        return same_data(workers, "the same examples") if is_same else None
    if one.examples.count != other.examples.count:
        return None
    is_reordered = has_other_order(one.examples, other.examples, _MIN_DISTINCT_OF_PASS)
    return other_order(workers) if is_reordered else None


def _length_error(workers: tuple[int, int], *lengths: pb.PassLength) -> str | None:
    shorter, longer = sorted(lengths, key=lambda length: length.batches)
    if shorter.has_ended and shorter.batches < longer.batches:
        texts = (f"{'' if one.has_ended else 'at least '}{one.batches} batches" for one in lengths)
        return unequal_lengths(workers, *texts)
    if shorter.has_ended and longer.has_ended and shorter.examples != longer.examples:
        return unequal_lengths(workers, *(f"{length.examples} examples" for length in lengths))
    return None


def unequal_lengths(workers: tuple[int, int], *lengths: str) -> str:
    return (
        "All workers must read the same training data, because each one takes its part of every "
        f"batch. Received: different data, with {lengths[0]} on worker {workers[0]} and "
        f"{lengths[1]} on worker {workers[1]}. Check for a file that is missing, incomplete or "
        f"additional on one host, and do not shard the data yourself. {OWN_DATA_ADVICE}"
    )


def other_order(workers: tuple[int, int], advice: str = _SAME_ORDER_ADVICE) -> str:
    return (
        "All workers must read the training data in the same order, or some examples are trained "
        f"on twice and others never. Received: different orders of the same data on workers "
        f"{min(workers)} and {max(workers)}. {advice}"
    )


def same_data(workers: tuple[int, int], what: str) -> str:
    return (
        "Each worker must read other examples from a dataset function, or from a dataset with the "
        "auto-shard policy OFF or HINT. Received: an input that gives workers "
        f"{min(workers)} and {max(workers)} {what}. Shard it by `input_pipeline_id` or "
        "`strategy.worker_index`. Or pass the whole dataset without that policy, since the "
        "strategy divides its batches."
    )
