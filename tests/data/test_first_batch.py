"""What a worker says of the first batch of an input."""

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.aggregation.data_checks.differences import proven_error
from tf_syncdist.data.batches.fingerprints import InputCheck, describe
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from .dividing import divide


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize("length_is_known", [True, False])
def test_some_batches_of_every_pass_are_said_and_batches_stay(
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
        first = InputCheck(0, said[-1].append, pb.InputSummary())
        plain, seen = (divide(data, 2, worker, workers, *a) for a in ((), (first,)))
        for number in range(4):
            first.begin_pass(number)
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
        assert places == [(k, i) for k in range(4) for i in (0, 1, 2, 4)]
    assert all(len(m.tensors) == 2 for each in said for m in each)


@pytest.mark.parametrize("adapted_alike", [True, False])
def test_workers_compare_what_they_prepare_but_not_what_they_draw(adapted_alike: bool) -> None:
    said: list[list[pb.FirstBatch]] = [[], []]
    for worker in range(2):
        shift = 0 if adapted_alike else worker
        data = tf.data.Dataset.range(32).map(lambda n, shift=shift: n + shift)
        data = data.map(lambda n: n + tf.random.uniform((), 0, 99, tf.int64, seed=1)).batch(16)
        first = InputCheck(0, said[worker].append, pb.InputSummary())
        list(divide(data, 2, worker, 2, first))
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


def _fingerprints(data, worker, batches=4, **options):
    said = []
    check = InputCheck(0, said.append, pb.InputSummary(), **options)
    list(divide(data, 2, worker, 2, check).take(batches))
    return [message for message in said if message.batch < batches]


@pytest.mark.parametrize(
    "finish",
    [
        lambda data: data.batch(8).map(lambda x: x + x[::-1]),
        lambda data: data.batch(8).cache(),
        lambda data: data.concatenate(data).batch(8),
        lambda data: tf.data.Dataset.zip(tf.data.Dataset.range(64).batch(8), data.batch(8)),
    ],
)
def test_different_orders_are_found_however_the_pipeline_is_divided(finish):
    def data(seed):
        return finish(tf.data.Dataset.range(64).shuffle(64, seed).map(lambda x: x * 2))

    def hashes(seed, worker):
        return sorted(t.hash for m in _fingerprints(data(seed), worker) for t in m.tensors)

    assert hashes(1, 0) == hashes(1, 1) != hashes(2, 1)


def test_every_epoch_of_an_endless_input_has_a_compared_batch():
    data = tf.data.Dataset.range(40).map(lambda x: x * 2).batch(8).repeat()
    epochs = {message.batch // 5 for message in _fingerprints(data, 0, 40, steps_per_epoch=5)}
    assert epochs == set(range(8))


def test_the_positions_of_rows_do_not_identify_examples() -> None:
    assert describe(np.arange(16)[::-1]).is_telling
    assert not any(describe(labels).is_telling for labels in (np.arange(16.0), np.eye(16)))


RANDOM = np.random.default_rng(0)
IMAGES, LABELS = RANDOM.normal(size=(32, 5)), RANDOM.integers(0, 4, 32)
TOKENS = RANDOM.integers(1, 500, (32, 20)) * (np.arange(20) < 15)
PIXELS = RANDOM.integers(0, 256, (32, 16), np.uint8)
RARE = np.array([0, 0, *range(2, 32)])


def error_for(one, other, sources=(1, 2), **summary):
    batches = (
        pb.FirstBatch(tensors=map(describe, tensors), summary=summary | {"sources": source})
        for tensors, source in zip((one, other), sources, strict=True)
    )
    return proven_error((1, 0), *batches)


def test_python_code_may_renumber_a_batch_of_equal_sources():
    one, transposed = (TOKENS, LABELS), (TOKENS + 3, LABELS)
    assert error_for(one, transposed, sources=(1, 1), calls_python=True) is None
    assert error_for(one, transposed, sources=(1, 1), calls_python=False)


@pytest.mark.parametrize("calls_python", [False, True])
@pytest.mark.parametrize(
    ("one", "other"),
    [
        ((IMAGES, LABELS), (IMAGES, 3 - LABELS)),
        ((IMAGES, LABELS[:, None] / 1), (IMAGES, 3.0 - LABELS[:, None])),
        ((IMAGES, np.eye(4)[LABELS]), (IMAGES, np.eye(4)[3 - LABELS])),
        ((TOKENS, LABELS), (np.where(TOKENS, 500 - TOKENS, 0), LABELS)),
    ],
)
def test_another_numbering_is_an_error(one, other, calls_python):
    error = error_for(one, other, calls_python=calls_python)
    assert error.startswith("Workers 0 and 1 have different class or token ids")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param((IMAGES, LABELS), (IMAGES, LABELS), id="equal"),
        pytest.param((IMAGES, LABELS), (-IMAGES, 3 - LABELS), id="other_examples"),
        pytest.param((IMAGES, RARE), (IMAGES, np.where(RARE == 9, 99, RARE)), id="label_noise"),
        pytest.param((TOKENS, LABELS), (TOKENS * (np.arange(20) != 3), LABELS), id="masking"),
        pytest.param((PIXELS, LABELS), (255 - PIXELS, LABELS), id="inverted_pixels"),
        pytest.param((IMAGES, np.full(32, 7)), (IMAGES, np.full(32, 9)), id="noise_level"),
    ],
)
def test_augmentation_is_no_error(one, other):
    assert error_for(one, other, calls_python=True) is None
