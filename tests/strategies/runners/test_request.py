"""The arguments of a step. The jobs in `../step` and `../elastic` train with the runners."""

import pytest
import tensorflow as tf

from tf_syncdist.data.batches.rows import KeyedBatch, Part
from tf_syncdist.strategies.runners.request import StepInput

PART = Part("batch", share=0.25, number=3)


@pytest.mark.parametrize(
    "first", ["batch", PART, KeyedBatch("batch", (8, 2)), KeyedBatch(PART, None, 8)]
)
def test_wrappers_are_hidden_from_the_step_and_can_be_restored(first):
    given = StepInput.unwrap((first, "second"), {})
    assert given.args == ("batch", "second")
    assert given.wrapped_args() == (first, "second")


def test_a_step_may_have_no_arguments():
    assert StepInput.unwrap((), {}).with_shares(2, None).wrapped_args() == ()


def test_devices_divide_the_share_of_their_worker_only_once():
    given = StepInput((tf.range(4),), {}).with_shares(2, lambda: 0.5).with_shares(2, lambda: 0.5)
    assert [rows.numpy().tolist() for rows in given.batch.values] == [[0, 1], [2, 3]]
    assert [float(share) for share in given.part.share.values] == [0.25, 0.25]


def test_one_trace_reads_the_share_of_each_batch():
    shares = iter([0.5, 0.25])

    @tf.function(autograph=False)
    def read():
        return StepInput((tf.range(4),), {}).with_shares(1, lambda: next(shares)).part.share

    assert [float(read()), float(read())] == [0.5, 0.25]
