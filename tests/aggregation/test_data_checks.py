"""The coordinator refuses late workers with other data, and finds repeated or skewed parts."""

import numpy as np
import pytest

from tf_syncdist.aggregation.data_checks import late_workers, skewed_parts
from tf_syncdist.aggregation.data_checks.repeated_batches import RepeatedBatches
from tf_syncdist.proto import tf_syncdist_pb2 as pb


def refusal_after(*outlines):
    """Worker i sends the outline `(joined_at, size, hash)`; returns the last refusal."""
    record = None
    for worker, (joined_at, size, digest) in enumerate(outlines):
        outline = pb.InputOutline(size=size, hash=digest, joined_at=joined_at)
        record, refusal = late_workers.check_outline(record, worker, outline)
    return refusal


@pytest.mark.parametrize(
    ("outlines", "worker", "cause"),
    [
        ([(0, 30, 1), (9, 31, 2)], 1, "has grown"),
        ([(0, 30, 1), (9, 29, 2)], 1, "has shrunk"),
        ([(0, 30, 1), (9, 30, 2)], 1, "other files or labels"),
        # The late worker may reach a later `fit` first.
        ([(9, 31, 2), (0, 30, 1)], 0, "has grown"),
        # Every process of the job may have been replaced.
        ([(9, 30, 1), (50, 31, 2)], 1, "has grown"),
    ],
)
def test_the_later_process_is_refused_for_another_outline(outlines, worker, cause):
    refusal = refusal_after(*outlines)
    assert (refusal.worker, refusal.joined_at) == (worker, outlines[worker][0])
    assert cause in refusal.cause


def test_outlines_that_differ_in_every_process_prove_nothing():
    assert refusal_after((0, 30, 1), (9, 30, 1)) is None
    assert refusal_after((0, 30, 1), (0, 30, 2), (9, 30, 3)) is None


def batch(images, labels, joined_at=0, checksum=None, **summary):
    tensors = [
        pb.BatchTensor(hash=images, is_float=True, varies=True, checksum=checksum or images),
        pb.BatchTensor(hash=labels, varies=bool(labels)),
    ]
    return pb.FirstBatch(tensors=tensors, joined_at=joined_at, summary=summary)


AGREED, DIFFERED = {"batches_agree": True}, {"batches_agree": True, "batches_differ": True}
PYTHON = {"calls_python": True}
THREADS = PYTHON | {"has_threads": True}


@pytest.mark.parametrize(
    ("known", "senior", "junior", "cause"),
    [
        ({}, batch(1, 2), batch(3, 4, 9), "other contents"),
        (AGREED, batch(1, 2, **PYTHON), batch(3, 4, 9, **PYTHON), "yields other batches"),
        (AGREED, batch(1, 0, **PYTHON), batch(3, 0, 9, **PYTHON), "yields other batches"),
        ({}, batch(1, 2), batch(1, 2, 9, owners=1), "sizes of its record files"),
        # Augmentation in Python, which may be unseeded, and may change the labels too.
        (AGREED, batch(1, 2, **PYTHON), batch(3, 2, 9, **PYTHON), ""),
        ({}, batch(1, 2, **PYTHON), batch(3, 4, 9, **PYTHON), ""),
        (DIFFERED, batch(1, 2, **PYTHON), batch(3, 4, 9, **PYTHON), ""),
        (AGREED, batch(1, 0, **THREADS), batch(3, 0, 9, **THREADS), ""),
        # Other rounding, another directory, and workers that have started together.
        (AGREED, batch(1, 0), batch(3, 0, 9, checksum=1 + 1e-7), ""),
        (AGREED, batch(1, 2), batch(3, 4, 9, sources=1), ""),
        (AGREED, batch(1, 2), batch(3, 4), ""),
    ],
)
def test_a_refusal_for_a_batch_needs_proof(known, senior, junior, cause):
    _, found = late_workers.check_batch(pb.InputRecord(**known), junior, senior, has_problem=True)
    assert cause in found and bool(found) == bool(cause)


@pytest.mark.parametrize(
    ("first", "second", "has_turns", "is_error"),
    [
        ([(1, 2), (3, 4), (5, 6)], [(1, 2), (3, 4), (5, 6)], False, True),
        # Equal labels with other images: augmented batches, or turns in a source sorted by class.
        ([(1, 2), (3, 4), (5, 6)], [(7, 2), (8, 4), (9, 6)], True, True),
        ([(1, 2), (3, 4), (5, 6)], [(7, 2), (8, 4), (9, 6)], False, False),
        # A benchmark repeats one batch, and a few synthetic ones coincide now and then.
        ([(1, 2)] * 9, [(1, 2)] * 9, True, False),
        ([(n % 3, n % 3) for n in range(9)], [(n, n) for n in (1, 2, 0, 1, 2, 0, 0, 1, 2)], 1, 0),
    ],
)
def test_workers_with_the_same_batches_get_an_error(first, second, has_turns, is_error):
    def own(hashes):
        tensors = [pb.BatchTensor(hash=value, is_telling=True) for value in hashes]
        return pb.FirstBatch(tensors=tensors, summary={"has_turns": has_turns})

    repeated = RepeatedBatches()
    texts = []
    for one, other in zip(first, second, strict=True):
        repeated.count(0), repeated.count(1)
        texts += [found.text] if (found := repeated.compare(1, own(one), 0, own(other))) else []
    assert any("remove `whole_batches`" in text for text in texts) == is_error


def means(random, steps, rank, shift=0.0):
    """Returns the batch means of 32 features that depend on `rank` factors, and on training."""
    mixing = np.random.default_rng(0).normal(size=(rank, 32)) / np.sqrt(rank)
    factors = (random.standard_t(3, size=(steps, 16, rank)) + shift).mean(1)
    values = factors @ mixing + np.arange(steps)[:, None]
    layer = {"name": "norm", "means": values.ravel(), "variance": 3.0}
    return pb.LayerMeans(steps=steps, layers=[layer])


@pytest.mark.parametrize("rank", [1, 32])
@pytest.mark.parametrize("steps", [4, 8, 16])
def test_shuffled_data_is_not_skewed(steps, rank):
    random = np.random.default_rng(1)
    pairs = ([means(random, steps, rank) for _ in range(2)] for _ in range(300))
    assert not any(skewed_parts.skewed_layer(*pair, 2) for pair in pairs)


def test_a_shift_by_one_standard_deviation_is_skewed():
    random = np.random.default_rng(1)
    one, other = means(random, 16, 32), means(random, 16, 32, shift=1.7)
    assert skewed_parts.skewed_layer(one, other, 2) == "norm"
    del other.layers[0].means[-1]
    assert skewed_parts.skewed_layer(one, other, 2) is None


def test_classes_that_alternate_between_two_workers_are_skewed():
    random, shift = np.random.default_rng(1), np.resize([0.0, 2.5], 16)[:, None, None]
    one, other = means(random, 16, 32, shift), means(random, 16, 32, 2.5 - shift)
    assert skewed_parts.skewed_layer(one, other, 2) == "norm"
