"""The workers' pipelines together hold each example once, with any shares and any rotation."""

import itertools

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data import repeated_work, sharding
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.rotation import Rotation
from tf_syncdist.data.division.divider import DivisionRequest
from tf_syncdist.data.division.streams import RandomStreams

from ..dividing import rules_of


# In the first two, a piece of the last batch is larger than the same piece of a full batch.
@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize(("workers", "shares"), [(5, ()), (3, (2, 1, 2)), (2, (1, 20))])
def test_the_parts_make_up_each_batch(workers, shares, repeats):
    data = tf.data.Dataset.range(15).map(lambda x: x + 1).batch(8)
    batches = [[], []]
    for worker in range(workers):
        assignment = Assignment(workers, worker, workers, shares)
        request = DivisionRequest(assignment, RandomStreams(worker), repeats, with_shares=True)
        divided = sharding.pieces_of_batches(rules_of(data), request)
        assert not repeated_work.in_slices(data, divided.dataset)
        for batch, part in zip(batches, divided.dataset, strict=not repeats):
            batch += part.batch.numpy().tolist() if part.share else []
    assert batches == [batch.numpy().tolist() for batch in data]


@pytest.mark.parametrize(("workers", "pieces"), [(2, 1), (3, 2), (4, 2), (4, 4), (6, 4)])
def test_each_piece_visits_each_worker(workers, pieces):
    for length, is_known in itertools.product(range(1, 9), [True, False]):
        rotation = Rotation(workers, length if is_known else tf.data.UNKNOWN_CARDINALITY)
        numbers = tf.range(length * workers * (1 if is_known else 30), dtype=tf.int64)
        taken = []
        for worker in range(workers):
            piece = Assignment(pieces, worker, workers, rotation=rotation).part_of(numbers).numpy()
            own = (numbers.numpy() * pieces + piece)[piece < pieces]
            assert (own // workers).tolist() == list(range(len(own))), "one piece for each step"
            assert len(set(own % (length * pieces))) == length * pieces
            taken += own.tolist()
        np.testing.assert_array_equal(sorted(taken), np.arange(len(numbers) * pieces))
