"""How a dataset is divided among workers."""

import itertools
import time
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data import peeking, sharding
from tf_syncdist.data.batches import rows
from tf_syncdist.data.py_datasets import OrderedPyDataset
from tf_syncdist.data.skipping import SkippingInput

from .dividing import divide


def _batches(count: int, size: int, last: int = 0) -> tf.data.Dataset:
    examples = np.arange(count * size + last)
    return tf.data.Dataset.from_tensor_slices({"a": examples, "b": [examples, -examples][0]}).batch(
        size
    )


def _shares(dataset: tf.data.Dataset, pieces: int, workers: int) -> list[list[list[int]]]:
    return [
        [batch["a"].numpy().tolist() for batch in divide(dataset, pieces, w, workers)]
        for w in range(workers)
    ]


@pytest.mark.parametrize("workers", [1, 2, 3, 4])
def test_without_backup_workers_every_round_has_exactly_the_users_batch(workers: int) -> None:
    dataset = _batches(5, 12, last=7)
    shares = _shares(dataset, workers, workers)
    whole = [batch["a"].numpy().tolist() for batch in dataset]
    assert [sum(pieces, []) for pieces in zip(*shares, strict=True)] == whole
    sizes = [{len(piece) for piece in pieces} for pieces in zip(*shares, strict=True)]
    assert all(max(found) - min(found) <= 1 for found in sizes)


@pytest.mark.parametrize("size", [1, 3, 7])
def test_examples_count_alike_where_there_are_fewer_than_workers(size: int) -> None:
    shares = _shares(_batches(0, 8, last=size), 8, 8)
    assert shares == [[rows.piece_of_arrays(np.arange(size), w, 8).tolist()] for w in range(8)]
    counts = np.bincount([example for (piece,) in shares for example in piece], minlength=size)
    assert counts.sum() == 8
    assert max(counts) - min(counts) <= 1


@pytest.mark.parametrize(("pieces", "workers"), [(1, 2), (2, 3), (2, 4), (3, 4), (1, 4)])
def test_backup_workers_get_as_many_batches_and_no_piece_twice(pieces: int, workers: int) -> None:
    rounds = 6
    shares = _shares(_batches(rounds, 12), pieces, workers)
    assert [len(share) for share in shares] == [rounds] * workers
    assert {len(batch) for share in shares for batch in share} == {12 // pieces}
    # The pieces of the repeated data are dealt out in turn: none is left out, none is given twice.
    dealt = list(itertools.chain(*itertools.chain(*zip(*shares, strict=True))))
    repeated = list(range(rounds * 12)) * -(-workers // pieces)
    assert sorted(dealt) == sorted(repeated[: rounds * workers * 12 // pieces])


@pytest.mark.parametrize(("pieces", "workers"), [(2, 2), (2, 3)])
def test_an_endless_dataset_stays_endless(pieces: int, workers: int) -> None:
    share = divide(_batches(2, 4).repeat(), pieces, 0, workers)
    assert share.cardinality() == tf.data.INFINITE_CARDINALITY or workers > pieces
    assert len(list(share.take(50))) == 50


def test_backup_workers_get_each_piece_of_a_dataset_of_unknown_length_once() -> None:
    dataset = _batches(5, 4).filter(lambda batch: True)
    pieces = [[2 * piece, 2 * piece + 1] for piece in range(10)]
    assert _shares(dataset, 2, 3) == [pieces[worker::3] for worker in range(3)]


def test_sparse_and_ragged_batches_are_cut_like_dense_ones() -> None:
    ragged = tf.ragged.constant([[1], [2, 2], [], [4]])
    sparse = tf.sparse.from_dense([[1, 0], [0, 2], [3, 0], [0, 4]])
    dataset = tf.data.Dataset.from_tensors((ragged, sparse, tf.range(4)))
    (share,) = divide(dataset, 2, 1, 2)
    assert share[0].to_list() == [[], [4]]
    assert tf.sparse.to_dense(share[1]).numpy().tolist() == [[3, 0], [0, 4]]
    assert share[2].numpy().tolist() == [2, 3]


@pytest.mark.parametrize("size", [1, 2, 7, 8])
def test_parts_of_a_batch_count_by_their_examples(size: int) -> None:
    """If there are fewer than workers, one stands in for none, and counts nothing."""
    dataset = tf.data.Dataset.range(2 * size).batch(size)
    parts = [list(divide(dataset, 3, w, 3, with_shares=True)) for w in range(3)]
    for number, whole in enumerate(dataset):
        mine = [of_worker[number] for of_worker in parts]
        counts = [len(part.batch) if part.share else 0 for part in mine]
        assert max(counts) - min(counts) <= 1
        assert [float(part.share) for part in mine] == pytest.approx(np.divide(counts, size))
        assert np.concatenate([p.batch for p in mine if p.share]).tolist() == whole.numpy().tolist()
        assert all(len(part.batch) for part in mine)


def _zipped() -> tf.data.Dataset:
    """Returns 10 labelled examples in batches of 4, beside 36 others in batches of 12."""
    few, many = (tf.data.Dataset.range(n).batch(size) for n, size in ((10, 4), (36, 12)))
    return tf.data.Dataset.zip(few, {"many": tf.data.Dataset.zip(many, many)}).prefetch(1)


def test_what_was_batched_by_itself_is_cut_by_its_own_length() -> None:
    shares = [list(divide(_zipped(), 2, worker, 2)) for worker in range(2)]
    few = [[int(i) for i in batch[0]] for steps in zip(*shares, strict=True) for batch in steps]
    assert few == [[0, 1], [2, 3], [4, 5], [6, 7], [8], [9]]
    many = [batch[1]["many"] for steps in zip(*shares, strict=True) for batch in steps]
    for part in range(2):
        assert np.concatenate([both[part] for both in many]).tolist() == list(range(36))
        assert {len(both[part]) for both in many} == {6}
    for devices in rows.split(divide(_zipped(), 1, 0, 1), 2).take(1):
        assert [len(v) for v in devices[1]["many"][0].values] == [6, 6]


def test_tensors_without_common_examples_are_refused() -> None:
    refused = "one row for each example.*tensors of different lengths.*create per-worker batches"
    dataset = tf.data.Dataset.from_tensors((tf.zeros((8, 2)), tf.zeros((2, 30)), tf.constant(1)))
    with pytest.raises(ValueError, match=refused):
        divide(dataset, 2, 0, 2)
    assert len(list(divide(dataset, 1, 0, 1))) == 1
    # As graphs that are merged: nobody knows which of the nodes are whose.
    merged = tf.data.Dataset.range(12).batch(4).map(lambda i: (tf.repeat(i, i), i))
    with pytest.raises(tf.errors.InvalidArgumentError, match=refused):
        list(divide(merged, 2, 0, 2))


def test_input_without_labels_stays_a_tuple_of_one() -> None:
    """Keras would take the second of two inputs for labels."""
    given = tf.data.Dataset.from_tensor_slices(((np.arange(8), np.arange(8)),)).batch(2)
    for made in (rows.split(given, 2), sharding.group(given, 2)):
        ((one, other),) = next(iter(made))
        assert len(one.values) == len(other.values) == 2
    assert int(sharding.group(given, 3).cardinality()) == 2
    passes = types.SimpleNamespace(begin_pass=lambda run: run)
    controller = types.SimpleNamespace(run=0, replays=lambda run: False, input=passes)
    watched = SkippingInput(None, controller, ends=False, alike=True, skips=True).watch(given)
    assert watched.element_spec == given.element_spec


def test_what_is_left_out_stays_out() -> None:
    spec = {"a": tf.TensorSpec((None,)), "b": tf.OptionalSpec(None)}
    dataset = tf.data.Dataset.from_generator(
        lambda: iter([{"a": np.arange(4.0), "b": tf.experimental.Optional.empty(None)}]),
        output_signature=spec,
    )
    for given in (
        sharding.without_optionals(dataset),
        tf.data.Dataset.from_tensors({"a": tf.range(4), "b": None}),
    ):
        (share,) = divide(given, 2, 1, 2)
        assert share["a"].numpy().tolist() == [2, 3]
        assert share["b"] is None


def test_a_worker_that_is_behind_repeats_batches_with_parts_that_are_left_out() -> None:
    """Every second run is replayed."""
    passes = types.SimpleNamespace(begin_pass=lambda run: run)
    controller = types.SimpleNamespace(run=0, replays=lambda run: run % 2, input=passes)
    given = tf.data.Dataset.range(3).map(lambda number: {"a": number, "b": None})
    watched = SkippingInput(None, controller, ends=False, alike=True, skips=True).watch(given)
    assert watched.element_spec == given.element_spec
    assert [int(batch["a"]) for batch in watched] == [0, 0, 1, 1, 2, 2]


def test_a_pass_that_goes_on_is_in_order_if_any_order_would_do() -> None:
    def late(number: np.int64) -> np.int64:
        time.sleep(0.1 if number == 1 else 0)
        return number

    options = tf.data.Options()
    options.deterministic = False
    given = tf.data.Dataset.range(8).map(
        lambda number: tf.numpy_function(late, [number], tf.int64), num_parallel_calls=4
    )
    _, dataset = peeking.read_first(given.with_options(options))
    assert [int(number) for number in dataset] == list(range(8))


class Numbers(keras.utils.PyDataset):
    """Its batches are their own numbers."""

    length = 30

    @property
    def num_batches(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> int:
        return index


def test_a_common_order_is_new_in_each_epoch_and_alike_on_all_workers() -> None:
    workers = [OrderedPyDataset(Numbers(), 5) for _ in range(2)]
    seen = []
    for epoch in range(3):
        for worker in workers:
            worker.begin_epoch(epoch)
        first, second = (list(worker) for worker in workers)
        assert first == second
        assert sorted(first) == list(range(30))
        seen.append(first)
    assert seen[0] != seen[1] != seen[2]
    other_fit = OrderedPyDataset(Numbers(), 6)
    other_fit.begin_epoch(0)
    assert list(other_fit) != seen[0]
