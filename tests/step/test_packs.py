"""Packs return every value unchanged, and take consecutive sums without a copy."""

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.step.packs import Packs
from tf_syncdist.step.runtime.step_exchanges import _Block

SHAPES = [(3, 5), (16,), (), (0, 4), (2, 8, 4), (7,)]


def received(dtypes):
    """Returns a block of sums as a worker receives them, and its arrays."""
    block = _Block([TensorSpec(*pair) for pair in zip(dtypes, SHAPES, strict=True)])
    for number, array in enumerate(block.arrays):
        array[...] = 10 * number + np.arange(array.size).reshape(array.shape)
    return block, block.outputs()


@pytest.mark.parametrize(
    ("dtypes", "groups", "count"),
    [
        (["float32"] * 6, [range(6)], 2),
        (["bfloat16"] * 6, [range(2), range(2, 6)], 3),
        (["float32"] * 6, [[5, 0, 4]], 4),
        (["float32", "int32", "float16", "float32", "float16", "float32"], [range(6)], 4),
        (["float32"] * 6, [], 6),
    ],
)
def test_tensors_and_arrays_survive_packing(dtypes, groups, count):
    _, arrays = received(dtypes)
    tensors = [tf.constant(array) for array in arrays]
    packs = Packs(tensors, groups)
    for joined in (packs.join(tensors), list(map(tf.constant, packs.join_arrays(arrays)))):
        assert [tf.TensorSpec.from_tensor(pack) for pack in joined] == packs.specs
        assert len(joined) == count
        for found, expected in zip(packs.split(joined), arrays, strict=True):
            assert (found.shape, found.dtype) == (expected.shape, expected.dtype)
            assert found.numpy().tobytes() == expected.tobytes()


def test_consecutive_sums_are_not_copied_and_keep_their_block_in_use():
    block, arrays = received(["float32"] * 6)
    packs = Packs([tf.TensorSpec(shape) for shape in SHAPES], [range(1, 6)])
    pack = packs.join_arrays(arrays)[-1]
    assert pack.ctypes.data == arrays[1].ctypes.data
    del arrays
    assert not block.is_unused
    del pack
    assert block.is_unused


def test_sparse_values_and_unknown_shapes_stay_alone():
    rows = tf.IndexedSlices(tf.ones((1, 4)), tf.constant([2]), tf.constant([9, 4]))
    values = [tf.ones(3), rows, tf.ones(5)]
    packs = Packs(values, [range(3)])
    assert packs.split(packs.join(values))[1] is rows
    assert len(Packs([tf.TensorSpec([None]), tf.TensorSpec([3])], [range(2)]).specs) == 2
