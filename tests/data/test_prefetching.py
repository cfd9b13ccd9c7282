"""Reading ahead changes neither the elements, nor when an error or the end is reported."""

import pytest
import tensorflow as tf

from tf_syncdist.data.batches.prefetching import DevicePrefetcher
from tf_syncdist.tf_internals.datasets.lifetime import iterate


def test_the_end_is_reported_only_when_the_reader_reaches_it():
    data = tf.data.Dataset.range(2).map(
        lambda n: (n, tf.cast(n, tf.int32), None, tf.ragged.range([n]))
    )
    ends = []
    prefetcher = DevicePrefetcher(iterate(data, lambda: ends.append(True)), ["/CPU:0"])
    assert repr([prefetcher.get_next() for _ in range(2)]) == repr(list(data)) and not ends
    for _ in range(2):
        with pytest.raises(tf.errors.OutOfRangeError):
            prefetcher.get_next()
    assert ends


def test_an_error_is_raised_in_place_of_its_element():
    data = tf.data.Dataset.range(2).map(lambda n: tf.gather([7.0], n))
    prefetcher = DevicePrefetcher(iterate(data), ["/CPU:0"])
    assert prefetcher.get_next() == 7
    with pytest.raises(tf.errors.InvalidArgumentError):
        prefetcher.get_next()
