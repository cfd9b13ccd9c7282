"""A worker of an elastic job prepares the pieces that it expects, and others when it needs them."""

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data import elastic_batches
from tf_syncdist.data.division.streams import RandomStreams
from tf_syncdist.data.input_plan import FitInput, position_after
from tf_syncdist.step.elastic.pieces import PiecesOfBatch

from .dividing import rules_of


def preparer_of(dataset, worker):
    return elastic_batches.preparer_of(rules_of(dataset), RandomStreams(worker), dataset)


def counted(prepared: list[int], parallel: bool) -> tf.data.Dataset:
    """Returns batches of 8 numbers, which are doubled by Python."""

    def double(number: np.int64) -> np.int64:
        prepared.append(int(number))
        return 2 * number

    def prepare(number: tf.Tensor) -> tf.Tensor:
        return tf.ensure_shape(tf.numpy_function(double, [number], tf.int64), ())

    return tf.data.Dataset.range(16).map(prepare, 2 if parallel else None).batch(8)


def read(dataset: tf.data.Dataset, expected: tuple, numbers: list[int]) -> list[list[int]]:
    """Returns the pieces with some numbers of all batches, of four each."""
    preparer = preparer_of(dataset, worker=0)
    found = []
    for batch in preparer.dataset(lambda: expected, lambda number, *_: number, False):
        pieces = PiecesOfBatch(((batch,), {}), 4, preparer=preparer, is_of_keras=True)
        found += [pieces.piece(tf.constant(n)).rows[0].numpy().tolist() for n in numbers]
    return found


@pytest.mark.parametrize("expected", [(2, 4, 4), (3, 4, 4), (0, 0, 4)])
def test_only_the_rows_of_its_pieces_are_prepared_and_once(expected: tuple) -> None:
    prepared: list[int] = []
    found = read(counted(prepared, parallel=True), expected, [2, 3])
    assert found == [[8, 10], [12, 14], [24, 26], [28, 30]]
    assert sorted(prepared) == [4, 5, 6, 7, 12, 13, 14, 15]


def test_python_that_is_called_in_order_is_not_deferred() -> None:
    assert preparer_of(counted([], parallel=False), 0) is None


@pytest.mark.parametrize(
    "change", [lambda x: x[::-1], lambda x: x[x % 3 > 0], lambda x: tf.concat([x, x], 0)]
)
def test_a_map_that_mixes_drops_or_adds_rows_is_not_deferred(change) -> None:
    assert preparer_of(counted([], parallel=True).map(change), 0) is None


def test_who_is_behind_prepares_nothing() -> None:
    prepared: list[int] = []
    read(counted(prepared, parallel=True), (0, 0, 1), [])
    assert not prepared


def test_a_trace_for_one_dataset_is_not_used_for_another() -> None:
    one, other = (tf.data.Dataset.range(16).map(tf.negative).batch(8) for _ in range(2))
    assert preparer_of(one, 0).name == preparer_of(one, 0).name != preparer_of(other, 0).name


@pytest.mark.parametrize(("size", "count"), [(10, 1), (40, 2), (1000, 8)])
def test_pieces_are_not_smaller_than_batch_normalization_needs(size: int, count: int) -> None:
    assert PiecesOfBatch(((tf.zeros(size),), {}), 8, min_rows=16).count == count


def test_a_custom_loop_is_told_of_tensors_that_have_no_row_for_each_example() -> None:
    with pytest.raises(tf.errors.InvalidArgumentError, match="one row for each example"):
        PiecesOfBatch(((tf.zeros(8), tf.zeros(3)), {}), 4).checks()


def test_where_the_others_are_follows_from_their_epoch() -> None:
    assert position_after(3, FitInput(), 10) == (3, 0)
    fit = FitInput(steps_per_epoch=4)
    assert position_after(3, fit, tf.data.INFINITE_CARDINALITY) == (0, 12)
    # The third epoch had only two batches.
    assert position_after(4, fit, 10) == (1, 4)
