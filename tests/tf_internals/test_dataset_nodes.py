"""Copies of tf.data nodes, and the resources that they share with the originals."""

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.tf_internals.datasets import nodes, resources
from tf_syncdist.tf_internals.datasets.resources import ShuffleGenerator

Data = tf.data.Dataset
plain = tf.autograph.experimental.do_not_convert
TWICE = plain(lambda x: Data.from_tensors(x).repeat(2))
RANGE = plain(lambda x: tf.range(x % 3))

TRANSFORMATIONS = {
    "assert_cardinality": lambda d: d.apply(tf.data.experimental.assert_cardinality(12)),
    "batches": lambda d: d.batch(5).rebatch(2).unbatch().batch(3, True, 2),
    "buckets": lambda d: d.map(RANGE).bucket_by_sequence_length(tf.size, [2], [2, 3]),
    "cache": lambda d: d.cache(),
    "choose": lambda d: Data.sample_from_datasets([d, d.map(tf.negative)], seed=1),
    "concatenate": lambda d: d.concatenate(d),
    "filter": lambda d: d.filter(plain(lambda x: x % 2 > 0)).take_while(plain(lambda x: x < 9)),
    "flat_map": lambda d: d.flat_map(TWICE).unique().ignore_errors(),
    "interleave": lambda d: d.interleave(TWICE, 2).interleave(TWICE, 3, 2, 2),
    "legacy_interleave": lambda d: d.apply(tf.data.experimental.parallel_interleave(TWICE, 2)),
    "map": lambda d: d.map(tf.square).map(tf.negative, 2),
    "options": lambda d: d.with_options(tf.data.Options()).prefetch(2),
    "padded": lambda d: d.map(plain(lambda x: {"b": x, "a": RANGE(x)})).padded_batch(5),
    "positions": lambda d: d.skip(1).take(9).repeat(2).shard(2, 1),
    "ragged": lambda d: d.map(RANGE).ragged_batch(5),
    "scan": lambda d: d.scan(np.int64(0), plain(lambda total, x: (total + x, total))),
    "shuffle": lambda d: d.shuffle(5, 1, reshuffle_each_iteration=False),
    "window": lambda d: d.window(3, 2).flat_map(plain(lambda window: window.batch(3))),
    "zip": lambda d: Data.zip({"b": d, "a": (d.enumerate(), d)}),
}


@pytest.fixture(autouse=True)
def recording():
    resources.record_handles()


def _numbers(dataset):
    return [int(number) for number in dataset]


@pytest.mark.parametrize("name", TRANSFORMATIONS)
def test_copies_apply_the_same_transformation_to_another_input(name):
    source, transform = Data.range(99).take(12).skip(0), TRANSFORMATIONS[name]
    copied = nodes.rewrite(transform(source), lambda node: {"count": 0} if node is source else {})
    assert all(node is not source for node in nodes.walk(copied))
    expected = transform(source)
    assert copied.element_spec == expected.element_spec
    assert repr(list(copied)) == repr(list(expected))


def test_a_copy_fills_and_reads_the_cache_of_its_original():
    cached = Data.range(3).cache()
    assert not resources.is_filled(resources.handle_of(cached))
    assert _numbers(nodes.copy(cached, [Data.range(5, 8)])) == [5, 6, 7]
    assert resources.is_filled(resources.handle_of(cached))
    assert _numbers(cached) == _numbers(nodes.copy(cached, [Data.range(9)])) == [5, 6, 7]


@pytest.mark.parametrize("reads", [0, 1, 70])
def test_a_generator_continues_at_the_position_of_a_shuffle(reads):
    shuffled, twin = (Data.range(20).shuffle(20, seed=3) for _ in range(2))
    for dataset in (shuffled, twin):
        for _ in range(reads):
            iter(dataset)
    of_user = ShuffleGenerator(nodes.seeds(shuffled), resources.handle_of(shuffled))
    assert of_user.take_position() == reads
    private = ShuffleGenerator(nodes.seeds(shuffled))
    private.advance(reads)
    assert _numbers(nodes.copy(shuffled, nodes.inputs(shuffled), generator=private)) == _numbers(
        twin
    )
    assert _numbers(shuffled) == _numbers(twin)


@pytest.mark.parametrize("calls", [None, 2, tf.data.AUTOTUNE])
def test_the_default_cycle_length_is_the_one_that_tensorflow_uses(calls):
    length = nodes.default_cycle_length(calls)
    explicit, default = (Data.range(99).interleave(TWICE, n, None, calls) for n in (length, None))
    assert _numbers(explicit) == _numbers(default)
