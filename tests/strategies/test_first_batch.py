"""What a worker says of the first batch of an input."""

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.strategies.data import sharding
from tf_syncdist.strategies.data.common_input import FirstBatch, describe


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize("length_is_known", [True, False])
def test_some_batches_of_some_passes_are_said_and_batches_stay(
    workers: int, length_is_known: bool
) -> None:
    starts = []

    def examples() -> object:
        starts.append(1)
        for i in range(48):
            yield {"a": np.float32([i]), "b": str(i)}

    signature = {
        "a": tf.TensorSpec([1], tf.float32),
        "b": tf.TensorSpec([], tf.string),
    }
    data = tf.data.Dataset.from_generator(examples, output_signature=signature).batch(8)
    if length_is_known:
        data = data.apply(tf.data.experimental.assert_cardinality(6))
    said: list[list[pb.FirstBatch]] = []
    for worker in range(workers):
        said.append([])
        first = FirstBatch(5, said[-1].append)
        plain, seen = (sharding.divide(data, 2, worker, workers, *a) for a in ((), (first,)))
        for _ in range(4):
            first.begin_pass()
            starts.clear()
            found = [tf.nest.map_structure(lambda t: t.numpy(), b["a"]) for b in seen]
            if workers == 2 or not length_is_known:
                assert len(starts) == 1
            expected = [b["a"].numpy() for b in plain]
            assert [f.tolist() for f in found] == [e.tolist() for e in expected]
    # All say the same of whole batches.
    if workers == 2:
        assert all(each == said[0] for each in said)
        places = [(message.input_pass, message.batch) for message in said[0]]
        assert places == [(k, i) for k in (1, 2, 4) for i in (0, 1, 2, 4)]
    assert all(m.input == 5 and len(m.tensors) == 2 for each in said for m in each)


@pytest.mark.parametrize("adapted_alike", [True, False])
def test_workers_compare_what_they_prepare_but_not_what_they_draw(adapted_alike: bool) -> None:
    said: list[list[pb.FirstBatch]] = [[], []]
    for worker in range(2):
        shift = 0 if adapted_alike else worker
        data = tf.data.Dataset.range(32).map(lambda n, shift=shift: n + shift)
        data = data.map(lambda n: n + tf.random.uniform((), 0, 99, tf.int64, seed=1)).batch(16)
        first = FirstBatch(0, said[worker].append)
        first.begin_pass()
        list(sharding.divide(data, 2, worker, 2, first))
    assert len(said[0]) == 2 and (said[0] == said[1]) is adapted_alike


def test_other_examples_have_other_hashes_and_some_tensors_tell_them() -> None:
    images = np.random.default_rng(0).random((32, 8, 8), np.float32)
    texts = np.array([f"text {i}".encode() for i in range(32)], object)
    labels = np.arange(32) % 10
    for value in (images, texts, labels):
        assert describe(value) == describe(value.copy())
        assert describe(value).hash != describe(value[::-1]).hash
        assert describe(value).is_telling
    assert [describe(v).is_float for v in (images, texts, labels)] == [True, False, False]
    # One class, the same positions in every example, and too few to exclude chance.
    for value in (np.zeros(32), np.tile(np.arange(50), (32, 1)), labels[:4] % 2, np.float32(3)):
        assert not describe(value).is_telling
    assert describe(np.zeros((0, 3))) != describe(np.zeros((0, 4)))
