"""The warnings about input that does not give each example once per epoch, as one process does."""

import math

from tf_syncdist.data.batches.skip_budget import LIMIT_VARIABLE

_SEE = 'See "Input" in docs/differences.md'

REPEATED_EXAMPLES = (
    "a worker's own batch has fewer examples than the updates that it is split over, so some of "
    f"them are trained on several times. Batch with `drop_remainder=True`. {_SEE}"
)
UNWEIGHTED_BATCHES = (
    "the batches of a distributed dataset vary in size, and `fit` weights all replicas equally. An "
    "update in which their sizes differ is not that of one process. Pass the dataset to `fit` "
    f"without distributing it, or give all replicas equal batches (`drop_remainder=True`). {_SEE}"
)
UNEVEN_SHARDS = (
    "with the auto-shard policy FILE or HINT and a dataset of known length, every worker takes the "
    "same number of examples per epoch from its own shard. Unless all shards have the same size, "
    f"the examples of small ones are used more often. {_SEE}"
)


def partial_epochs(pieces: int) -> str:
    return (
        f"with `AutoShardPolicy.OFF`, each update takes 1/{pieces} of a batch from every worker, "
        f"so an epoch covers 1/{pieces} of each worker's dataset. If the workers have different "
        "shards, remove `shard` and the option, since the strategy divides the batches itself, or "
        f"use `strategy.distribute_datasets_from_function`. {_SEE}"
    )


def shorter_passes(pieces: int, workers: int) -> str:
    return (
        f"with backup workers, a step reads more than one batch. The length of the input "
        f"is unknown, so it cannot be repeated, and a pass has only {pieces}/{workers} as many "
        "steps as batches. That is harmless if the input is endless. Otherwise, state its length "
        "with `tf.data.experimental.assert_cardinality`, or `repeat()` it and set `steps_per_epoch`"
    )


def other_steps(steps: int, batches: int) -> str:
    return (
        f"with `whole_batches=True`, an epoch has {steps} steps instead of {batches}, because the "
        "workers' parts do not fill whole batches. Each example is still used once, but a "
        f"learning-rate schedule that counts steps should expect {steps} per epoch. {_SEE}"
    )


def unequal_parts(ratio: float) -> str:
    return (
        f"with `whole_batches=True`, each worker repeats its own part of the data, and one part is "
        f"{100 * (ratio - 1):.0f} % larger than another, so its examples are used less often. "
        f"Remove `repeat` and `steps_per_epoch`. {_SEE}"
    )


def uneven_pieces(worker: int, steps: int) -> str:
    return (
        f"with `whole_batches=True`, worker {worker} cannot join parts of two batches, because "
        f"their shapes may differ. So it spreads each batch over {steps} or {steps + 1} steps, and "
        "the global batch varies around its size. To avoid that, pad the examples to one shape"
    )


OTHER_PARTS = (
    "the resumed position in the input may not be exact, because the backup divided the current "
    "pass by other `worker_shares`. Some examples of this pass may be repeated or left out"
)


def empty_part(worker: int) -> str:
    return (
        "With `whole_batches=True`, each worker needs at least one batch. Received: an input whose "
        f"part for worker {worker} is empty. Shuffle before filtering, or remove `whole_batches`."
    )


def no_own_batches(worker: int) -> str:
    return (
        "Each worker needs at least one batch of its own data. Received: an input without batches "
        f"on worker {worker}. Check its files and shards, or use fewer workers."
    )


OWN_REMAINDERS = (
    "with `whole_batches=True`, `drop_remainder` drops the short last batch of each worker's part, "
    "so a pass may lack more examples than in one process. To use all examples, remove "
    f"`drop_remainder`, or `repeat()` before `batch`. {_SEE}"
)
TOO_FEW_BATCHES = (
    "with backup workers, a step reads more batches than the input has, so an update may hold some "
    "examples twice and lack others. Use a smaller batch size, or no backup workers"
)
SHARED_PIECES = (
    "with backup workers, `train_on_batch` gives some workers the same part of the batch, so an "
    "update may hold that part twice and lack another. Use `fit` or a distributed dataset"
)

SEE_RESUMING = 'See "Resuming and rejoining" in docs/input.md'
RESUMABLE_INPUT = (
    "To resume at any batch, replace the generator by a `keras.utils.PyDataset` with a length, or "
    f"by a finite `tf.data` pipeline with `repeat()`. {SEE_RESUMING}"
)
ENDLESS_GENERATOR = (
    "the input is a generator that continues across epochs, so a resumed job has to generate all "
    f"earlier batches again. {RESUMABLE_INPUT}"
)
_LIFT = f"To wait for the exact position, unset {LIMIT_VARIABLE}"


def new_pass(seconds: float, reshuffles: bool) -> str:
    order = " and shuffle" if reshuffles else ", in the same order unless the input draws a new one"
    return (
        f"skipping to the saved position in the input has taken over {seconds:g} s, so training "
        f"continues with a new pass{order}. The interrupted pass stays incomplete, and the "
        f"result differs from an uninterrupted job's. {_LIFT}"
    )


def own_pass(worker: int, seconds: float, realigns: bool) -> str:
    until = " until all workers start a new pass after an epoch" if realigns else ""
    why, lift = f" within {seconds:g} s", f". {_LIFT}"
    if math.isinf(seconds):
        why, lift = ", which ends earlier", ""
    return (
        f"worker {worker} cannot reach its position in the input{why}, so it continues with a "
        f"pass of its own. Some examples are repeated or left out{until}{lift}"
    )


def earlier_batch(done: int, count: int, seconds: float) -> str:
    return (
        f"skipping {count} batches of the generator has taken over {seconds:g} s, so training "
        f"continues after batch {done}, and may repeat examples. {_LIFT}"
    )


def other_draws(seconds: float) -> str:
    return (
        f"creating this epoch's earlier batches again has taken over {seconds:g} s, so the "
        f"`PyDataset` continues at the saved batch with other random numbers. {_LIFT}"
    )
