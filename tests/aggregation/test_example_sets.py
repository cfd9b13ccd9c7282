"""Sketches prove a different order or shared data, and never take sampling for either."""

import numpy as np
import pytest

from tf_syncdist.aggregation.data_checks import example_sets
from tf_syncdist.data.batches import example_hashes
from tf_syncdist.proto import tf_syncdist_pb2 as pb

RANDOM = np.random.default_rng(0)
HASHES = RANDOM.integers(2**64, size=200_000, dtype=np.uint64)
SIZES = [100, 1000, 50_000]


def sketches(draw):
    return [example_hashes.sketch_of(HASHES[draw()]) for _ in range(2)]


@pytest.mark.parametrize("size", [8, *SIZES])
def test_two_shuffles_have_the_same_examples_in_another_order(size):
    pair = sketches(lambda: RANDOM.permutation(size))
    assert example_sets.has_other_order(*pair) and example_sets.has_same_examples(*pair)
    assert not example_sets.has_other_order(pair[0], pair[0])


@pytest.mark.parametrize("size", SIZES)
def test_two_random_splits_have_another_order(size):
    pair = sketches(lambda: RANDOM.permutation(size)[: size * 4 // 5])
    assert example_sets.has_other_order(*pair)


def test_shuffles_of_data_with_duplicates_have_another_order():
    assert example_sets.has_other_order(*sketches(lambda: RANDOM.permutation(1000) % 300))


@pytest.mark.parametrize("population", [2, 20, 100, 1000])
@pytest.mark.parametrize("count", [64, 300, 3000])
def test_sampling_proves_nothing(population, count):
    def sample():
        if population < 32:
            return RANDOM.choice(population, count)
        return np.concatenate([RANDOM.choice(population, 32, False) for _ in range(count // 32)])

    for _ in range(30):
        pair = sketches(sample)
        for is_own in (False, True):
            passes = [pb.PassSummary(is_own=is_own, examples=sketch) for sketch in pair]
            assert example_sets.pass_error((0, 1), *passes) is None


@pytest.mark.parametrize("size", SIZES)
def test_augmentation_in_the_same_order_proves_nothing(size):
    pair = sketches(lambda: np.arange(size) + size * (RANDOM.random(size) < 0.1))
    assert not example_sets.has_other_order(*pair)


def test_balanced_labels_prove_nothing():
    assert not example_sets.has_other_order(*sketches(lambda: RANDOM.permutation(1000) % 10))


@pytest.mark.parametrize(
    ("one", "other", "is_error"),
    [
        ((5, 40, True), (5, 40, True), False),
        ((5, 40, True), (5, 39, True), True),
        ((5, 40, True), (6, 48, False), True),
        # A worker that has stopped early may have the same input.
        ((5, 40, True), (5, 40, False), False),
        ((5, 40, True), (3, 24, False), False),
    ],
)
def test_only_a_complete_pass_proves_a_length(one, other, is_error):
    summaries = [
        pb.PassSummary(length={"batches": batches, "examples": examples, "has_ended": has_ended})
        for batches, examples, has_ended in (one, other)
    ]
    for pair in (summaries, summaries[::-1]):
        assert bool(example_sets.pass_error((0, 1), *pair)) == is_error


def test_the_hashes_of_files_ignore_their_directory_unless_they_are_exact():
    def hashes(folder, is_exact):
        names = np.array([f"{folder}/{number}.png" for number in range(3)], object)
        return example_hashes.of_columns([names, np.eye(3)], is_exact).tolist()

    assert hashes("/a", False) == hashes("/data/b", False)
    assert hashes("/a", True) != hashes("/data/b", True)
