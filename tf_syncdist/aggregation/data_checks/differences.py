"""Names the likely cause if two workers' fingerprints of a batch differ. No I/O."""

from tf_syncdist.aggregation.data_checks import example_sets
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_DIFFERENT_DATA = (
    "read different data, so some examples may be trained on twice and others never. Likely "
    "cause: {cause} " + example_sets.OWN_DATA_ADVICE
)
_SEEDS = "they passed different seeds to `shuffle`. Use the same seed on all workers, or none."
_SAME_PREPARATION = (
    "Sort every `set` (or set PYTHONHASHSEED=0 for all workers), sort the results of `glob` and "
    "`os.listdir`, and give every split and random generator the same seed on all workers."
)
_SOURCES = (
    f"their arrays or lists of files differ. Give all workers the same data. {_SAME_PREPARATION} "
    "(If only the directory of the files differs, training is correct.)"
)
_ARGUMENTS = (
    "their pipelines have different arguments, such as a buffer size, a `cycle_length` or a "
    "`shard` index. Build the same pipeline on all workers."
)
_CACHE = (
    "a `cache` was filled in a different order on each worker before training, or the files have "
    "different contents. Give a seed to every random operation before the `cache`, and a "
    "`cycle_length` to `interleave`; delete outdated cache files."
)
_PYTHON = (
    "Python code in the input draws different random numbers on each worker, or one worker alone "
    "has read an input that shuffles its own list. Give each training or validation input a "
    "generator of its own, such as `numpy.random.default_rng(seed)`, with the same seed on all "
    "workers, and shuffle a copy. (If the code only augments examples at random, training is "
    "correct.)"
)
_TURNS = (
    "the `PyDataset` reorders its examples in `__getitem__`, which `whole_batches=True` calls with "
    "other indices on each worker, or it has listed its files in another order. Shuffle only in "
    "`on_epoch_end`, and sort the files. (If it only augments examples at random, training is "
    "correct.)"
)
_CONTENTS = (
    "their files or arrays have different contents, or one worker alone has read a shuffled "
    "dataset that the pipeline uses inside a function. Give all workers the same data."
)
_DIFFERENT_PREPARATION = (
    "prepare the same examples differently: the first batches of their training input agree only "
    "in part. Likely cause: a layer such as TextVectorization was adapted to different data, or "
    "ids were taken from an unsorted `set`, so the same number means different things. Give all "
    f"workers the same vocabulary. {_SAME_PREPARATION}"
)
_OTHER_IDS = (
    "Workers {} and {} have different class or token ids for the same examples, so the model would "
    "learn contradictory meanings. Likely cause: the ids follow the order of a `set` or a "
    f"directory listing, or a vocabulary was built from different data. {_SAME_PREPARATION}"
)
_DIFFERENT_VALUES = (
    "prepare the same examples differently: floating-point values differ, and the input pipeline "
    "does not augment them. The model is wrong if columns or classes have another order on each "
    f"worker. {_SAME_PREPARATION} (If the script only adds noise to its arrays, or the hosts round "
    "differently, training is correct.)"
)
_SAME_ARGUMENTS = (
    "pass the same batch to `strategy.run`, so the loop is not data-parallel: each worker computes "
    "all examples, and their gradients are summed. Batch the dataset by the global batch size, and "
    "iterate over `strategy.experimental_distribute_dataset(dataset)`. With "
    "`distribute_datasets_from_function`, shard by `input_pipeline_id`. (If the step selects its "
    "own examples, training is correct.)"
)


def problem_of(one: pb.FirstBatch, other: pb.FirstBatch, is_later: bool) -> str:
    """Returns what is wrong with two workers' fingerprints of one batch, or an empty string."""
    pairs = list(zip(one.tensors, other.tensors, strict=False))
    differing = [a for a, b in pairs if a.hash != b.hash]
    has_same_count = len(one.tensors) == len(other.tensors)
    has_same_examples = any(a.hash == b.hash and a.is_telling for a, b in pairs)
    if one.summary.is_per_worker or other.summary.is_per_worker:
        return _SAME_ARGUMENTS if has_same_examples and has_same_count and not differing else ""
    if has_same_examples:
        if is_later or (has_same_count and not differing):
            return ""
        if not (has_same_count and all(tensor.is_float for tensor in differing)):
            return _DIFFERENT_PREPARATION
        # Fingerprints omit the tensors that TensorFlow augments, but Python code is opaque.
        may_be_augmented = one.summary.calls_python and one.summary.sources == other.summary.sources
        return "" if may_be_augmented else _DIFFERENT_VALUES
    # If augmentation changes every tensor, only the pipelines can be compared.
    is_equal = has_same_count and not differing if one.tensors else one.summary == other.summary
    return "" if is_equal else _DIFFERENT_DATA.format(cause=_cause(one.summary, other.summary))


def proven_error(workers: tuple[int, int], one: pb.FirstBatch, other: pb.FirstBatch) -> str | None:
    """Returns an error message if a difference between two batches cannot be harmless."""
    if _is_renumbered(one, other):
        return _OTHER_IDS.format(*sorted(workers))
    own, others = one.summary, other.summary
    cause = _cause(own, others)
    has_other_examples = problem_of(one, other, True) == _DIFFERENT_DATA.format(cause=cause)
    if own.calls_python or not (one.tensors and has_other_examples):
        return None
    if own.file_bytes and others.file_bytes and own.file_bytes != others.file_bytes:
        sizes = (f"files of {summary.file_bytes} bytes" for summary in (own, others))
        return example_sets.unequal_lengths(workers, *sizes)
    # An endless input that each worker shuffles by itself is a random sample.
    if own.is_endless or own.sources != others.sources or cause not in (_SEEDS, _ARGUMENTS):
        return None
    return example_sets.other_order(workers, f"The cause: {cause} {example_sets.OWN_DATA_ADVICE}")


def _is_renumbered(one: pb.FirstBatch, other: pb.FirstBatch) -> bool:
    """Returns whether two batches have the same examples, with consistently different ids."""
    if one.summary.is_per_worker or len(one.tensors) != len(other.tensors):
        return False
    # Python code may renumber a whole batch at random, as when it transposes a piece of music.
    if one.summary.calls_python and one.summary.sources == other.summary.sources:
        return False
    pairs = list(zip(one.tensors, other.tensors, strict=True))
    has_same_examples = any(a.hash == b.hash and a.is_telling for a, b in pairs)
    return has_same_examples and any(
        a.id_pattern == b.id_pattern
        and a.repeated_ids != b.repeated_ids
        # Python code may draw one number for the whole batch, such as a noise level.
        and (a.varies or not one.summary.calls_python)
        for a, b in pairs
    )


def _cause(one: pb.InputSummary, other: pb.InputSummary) -> str:
    if one.has_turns:
        return _TURNS
    if one.seeds != other.seeds:
        return _SEEDS
    if one.arguments != other.arguments:
        return _ARGUMENTS
    if one.sources != other.sources:
        return _SOURCES
    if one.has_cache:
        return _CACHE
    return _PYTHON if one.calls_python else _CONTENTS
