"""Divides training input among workers.

Every batch of the user's dataset is an update's batch. It is cut into N pieces; the pieces of all
batches, one after the other, are dealt out to the N + b workers in turn. With b = 0 worker w gets
piece w of every batch. With backup workers a pass over the data is dealt out before an epoch is
over, so the data is repeated; the epoch still has the announced number of batches.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.strategies.data.deals import Deal
from tf_syncdist.strategies.data.pipelines import Division, Preparation, See
from tf_syncdist.strategies.data.rows import as_it_is, check_rows, piece, unstar
from tf_syncdist.strategies.tf_internals import adapter
from tf_syncdist.strategies.tf_internals.dataset_operations import keep_alive

_Policy = tf.data.experimental.AutoShardPolicy


def divide(
    dataset: tf.data.Dataset,
    pieces: int,
    worker: int,
    num_workers: int,
    see: See | None = None,
    goes_on: bool = False,
    has_shares: bool = False,
    whole_batches: bool = False,
    preparation: Preparation | None = None,
) -> tf.data.Dataset:
    """Returns one worker's share of a batched dataset: N pieces of it make an update.

    The auto-shard option of the dataset is honoured: by default and with DATA its batches are dealt
    out, with FILE or HINT TensorFlow gives each worker its files, and with OFF the dataset is this
    worker's own. With the latter three a batch is cut into N, of which an update takes one from
    each worker.

    It has as many batches as `dataset`, each 1 / N as large; unless it is of known length and
    `goes_on` with the next pass, without end. `see` looks at some of the batches that all workers
    read alike. With `has_shares`, elements are `Part`s; `preparation` may leave out some.

    With `whole_batches`, batches are dealt out whole, and each is then cut in the same way.
    """
    if pieces > 1:
        check_rows(adapter.zipped(dataset))
    count = int(dataset.cardinality())
    if whole_batches or is_sharded_by_user(dataset):
        # Shares may differ in length, but an epoch has the announced number of batches.
        mine = _own_batches(dataset, worker, num_workers, count, see)
        return in_pieces(mine, pieces).take(-1 if goes_on or count < 0 else count)
    is_known = count != tf.data.UNKNOWN_CARDINALITY
    # Without a known length nobody can say when the epoch ends for the others.
    deal = Deal(pieces, worker, num_workers, overlaps=not is_known)
    repeats = is_known and (goes_on or deal.skips)
    mine = dealt(in_order(dataset), deal, repeats, see, has_shares, preparation)
    return mine.take(count) if deal.skips and count >= 0 and not goes_on else mine


def _own_batches(
    dataset: tf.data.Dataset, worker: int, num_workers: int, count: int, see: See | None
) -> tf.data.Dataset:
    """Returns the batches that a worker has for itself; without end if their number is known."""
    if not is_sharded_by_user(dataset):
        deal = Deal(1, worker, num_workers)
        return dealt(in_order(dataset), deal, count != tf.data.UNKNOWN_CARDINALITY, see)
    if _policy(dataset) is not _Policy.OFF:
        dataset = adapter.shard_by_files(dataset, num_workers, worker)
    return dataset.repeat() if count >= 0 else dataset


def dealt(
    dataset: tf.data.Dataset,
    deal: Deal,
    repeats: bool = False,
    see: See | None = None,
    has_shares: bool = False,
    preparation: Preparation | None = None,
    any_order: bool = False,
) -> tf.data.Dataset:
    """Returns a worker's pieces of the batches of a dataset, or of its passes without end."""
    division = Division(deal, has_shares, see, preparation, any_order)
    divides = deal.num_workers > 1 or preparation is not None
    chosen = division.divide(dataset, repeats) if divides else None
    if chosen is not None:
        return chosen
    if preparation is not None:
        preparation.is_whole = deal.num_workers > 1
    return division.cut(dataset.repeat() if repeats else dataset)


def choose(datasets: Sequence[tf.data.Dataset], choices: tf.data.Dataset) -> tf.data.Dataset:
    """Returns `tf.data.Dataset.choose_from_datasets`, and keeps the choices alive with it.

    TensorFlow 2.22 forgets a Python function together with its dataset, and the chosen one keeps
    what is chosen from, but not the choices.
    """
    chosen = tf.data.Dataset.choose_from_datasets(datasets, choices)
    return keep_alive(chosen, choices)


def from_python(fn: Callable, *inputs: tf.Tensor) -> tf.Tensor:
    """Emits a call of a Python function that returns an int64."""
    found = tf.numpy_function(fn, inputs, tf.int64)
    found.set_shape(())
    return found


def in_order(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Lets what is read in parallel come in the order in which it was asked for.

    A program may have said that any order will do, but that would be another one on each worker.
    """
    options = tf.data.Options()
    options.deterministic = True
    return dataset.with_options(options)


def is_sharded_by_user(dataset: tf.data.Dataset) -> bool:
    """Returns whether the option of a dataset asks for another division than that of batches."""
    return _policy(dataset) in (_Policy.OFF, _Policy.FILE, _Policy.HINT)


def _policy(dataset: tf.data.Dataset) -> tf.data.experimental.AutoShardPolicy:
    return dataset.options().experimental_distribute.auto_shard_policy


def in_pieces(dataset: tf.data.Dataset, pieces: int) -> tf.data.Dataset:
    """Cuts batches that are a worker's own into pieces, one for each update."""

    @as_it_is
    def cut(*batch: Any) -> tf.data.Dataset:
        whole = unstar(batch, dataset.element_spec)
        numbers = tf.data.Dataset.range(pieces)
        return numbers.map(as_it_is(lambda number: piece(whole, number, pieces)))

    count = int(dataset.cardinality())
    cut_up = dataset.flat_map(cut)
    if count == tf.data.UNKNOWN_CARDINALITY:
        return cut_up
    return cut_up.apply(tf.data.experimental.assert_cardinality(max(count * pieces, count)))


def without_optionals(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Puts `None` where a generator leaves something out; Keras puts an empty tf.Optional there.

    It takes that for `None`, but cannot find it in PerReplica values.
    """
    nothing = tf.OptionalSpec(None)
    if all(spec != nothing for spec in tf.nest.flatten(dataset.element_spec)):
        return dataset

    @as_it_is
    def without(*batch: Any) -> Any:
        return tf.nest.map_structure(
            lambda value, spec: None if spec == nothing else value,
            unstar(batch, dataset.element_spec),
            dataset.element_spec,
        )

    return dataset.map(without)


def group(dataset: tf.data.Dataset, devices: int) -> tf.data.Dataset:
    """Takes one batch after the other for each device of a worker; a rest is left out."""
    if devices == 1:
        return dataset
    spec = dataset.element_spec
    is_there: list[bool] = []

    @as_it_is
    def without_nothing(*batch: Any) -> tuple:
        # A window cannot have parts that are left out.
        leaves = tf.nest.flatten(unstar(batch, spec))
        is_there[:] = [leaf is not None for leaf in leaves]
        return tuple(leaf for leaf in leaves if leaf is not None)

    @as_it_is
    def join(*elements: tuple) -> Any:
        same = zip(*elements, strict=True)
        leaves = [adapter.per_replica(next(same)) if there else None for there in is_there]
        return tf.nest.pack_sequence_as(spec, leaves)

    @as_it_is
    def together(*windows: tf.data.Dataset) -> tf.data.Dataset:
        elements = tf.data.Dataset.zip(windows)
        parts = tuple(elements.skip(i).take(1) for i in range(devices))
        return tf.data.Dataset.zip(parts).map(join)

    windows = dataset.map(without_nothing).window(devices, drop_remainder=True)
    grouped = windows.flat_map(together)
    count = int(dataset.cardinality())
    if count < 0:
        return grouped
    return grouped.apply(tf.data.experimental.assert_cardinality(count // devices))


class Share(NamedTuple):
    """What one worker reads.

    Args:
        size: Where an element has the batches of all learners, one behind the other: their size.
        runs: How many runs an epoch has; `None` if nobody knows.
        ends: Whether the dataset comes to an end, so that workers have to agree on where.
        batches_per_run: How many of the dataset's batches a run of all workers takes.
    """

    dataset: tf.data.Dataset
    size: int | None
    runs: int | None
    ends: bool
    batches_per_run: int


def share(
    dataset: tf.data.Dataset,
    learners: int,
    worker: int,
    num_workers: int,
    batches: int | None = None,
    batch_size: int | None = None,
) -> Share:
    """Returns one worker's share of a batched dataset for several learners.

    Batches stay as large as the user has made them: each goes to one learner. They are dealt out to
    workers in turn, and a run takes one for each learner of a worker. So an epoch of B batches has
    B / k runs with k learners in all, rounded up: the learners that have no batch of it left in its
    last run go on with the next pass over the data. Where batches are put one behind the other to
    be read at once, a last one that is not full is filled up from the next pass, too.

    The auto-shard option of the dataset is honoured, as by `divide`. `batches` and `batch_size` say
    how many it has, and of which size, if it does not tell.
    """
    count = int(dataset.cardinality()) if batches is None else batches
    if batch_size is None and learners > 1:
        batch_size = adapter.static_batch_size(dataset)
    sharers = num_workers
    if _policy(dataset) is _Policy.OFF:
        sharers = 1
    elif is_sharded_by_user(dataset):
        dataset = adapter.shard_by_files(dataset, num_workers, worker)
    if num_workers > 1 and not is_sharded_by_user(dataset):
        # A batch that one worker has more goes to each of them in turn.
        deal = Deal(1, worker, num_workers)
        dataset = dealt(in_order(dataset), deal, repeats=count >= 0)
    elif count >= 0:
        dataset = dataset.repeat()
    runs = -(-count // (sharers * learners)) if count >= 0 else None
    ends = count == tf.data.UNKNOWN_CARDINALITY
    spec, size = dataset.element_spec, None
    if learners > 1 and batch_size is not None and not ends and stacks(spec, batch_size):
        # One element for each run is read sooner than one for each learner.
        size = batch_size
        dataset = dataset.rebatch(learners * size, drop_remainder=True)
    ahead = 2 if size is not None else 2 * learners
    return Share(dataset.prefetch(ahead), size, runs, ends, sharers * learners)


def stacks(spec: Any, size: int) -> bool:
    return all(
        isinstance(s, tf.TensorSpec)
        and s.shape.rank
        and s.shape[0] in (None, size)
        and s.shape[1:].is_fully_defined()
        for s in tf.nest.flatten(spec)
    )


def read_first(dataset: tf.data.Dataset) -> tuple[Any, tf.data.Dataset]:
    """Reads the first batch of a dataset ahead of training, so that no pass is without it.

    An iterator that is dropped after its first batch takes more with it: what a generator has
    yielded, and, where a `cache()` was being filled, the rest of the data, since TensorFlow may
    take what is there by then for all.

    Returns the batch, `None` if there is none; and a dataset with the same elements, the first pass
    over which goes on with the iterator that has read the batch.
    """
    if is_sharded_by_user(dataset):
        # TensorFlow is to find the files in it, which are out of its sight further down.
        return next(iter(dataset.take(1)), None), dataset
    # What is done to the result later does not reach this iterator.
    dataset = in_order(dataset)
    iterator = iter(dataset)
    first = next(iterator, None)
    if first is None:
        return None, dataset
    rest = (
        tf.data.Dataset.counter()
        .map(as_it_is(lambda _: iterator.get_next_as_optional()))
        .take_while(as_it_is(lambda found: found.has_value()))
        .map(as_it_is(lambda found: found.get_value()))
    )
    passes = itertools.count()

    @as_it_is
    def is_later(_: tf.Tensor) -> tf.data.Dataset:
        later = from_python(lambda: np.int64(next(passes) > 0))
        return tf.data.Dataset.from_tensors(later).repeat()

    begun = tf.data.Dataset.from_tensors(first).concatenate(rest)
    both = choose([begun, dataset], tf.data.Dataset.range(1).flat_map(is_later))
    count = int(dataset.cardinality())
    if count != tf.data.UNKNOWN_CARDINALITY:
        both = both.apply(tf.data.experimental.assert_cardinality(count))
    return first, both
