"""What a worker's iterator over its input is to TensorFlow."""

import collections
import gc
import threading
from pathlib import Path

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data.input_plan import Reading
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals.datasets.lifetime import iterate

pytestmark = pytest.mark.timeout(280)


def numbers(
    count: int, parts: int, runs: int | None = None, is_for_fit: bool = False
) -> WorkerDataset:
    """Returns 0, 1, 2, ..., with so many of them in an element."""
    data = tf.data.Dataset.range(count)
    return WorkerDataset(data, Reading(runs, parts=parts, is_for_fit=is_for_fit))


def values(element: object) -> list[int]:
    """Returns the parts of an element."""
    return [int(variable_adapter.select_replica(n, element)) for n in range(2)]


def test_it_reads_as_many_elements_as_it_has_parts_and_completes_the_last_group() -> None:
    assert [values(e) for e in numbers(7, 2)] == [[0, 1], [2, 3], [4, 5], [6, 6]]
    endless = numbers(100, 2, runs=2)
    assert [values(e) for e in endless] == [[0, 1], [2, 3]]
    assert [values(e) for e in endless] == [[4, 5], [6, 7]]


Pair = collections.namedtuple("Pair", "second first")


@pytest.mark.parametrize(
    "structure",
    [
        lambda n: n,
        lambda n: ({"b": n, "a": tf.fill([n], "text")}, None, Pair(n + 1, n + 2)),
        lambda n: collections.OrderedDict(z=n, a=n + 1),
        lambda n: (n, tf.ragged.range([n])),
    ],
)
def test_elements_are_those_of_tensorflows_own_iterator(structure) -> None:
    dataset = tf.data.Dataset.range(3).map(structure)
    assert repr(list(iterate(dataset))) == repr(list(dataset))


def test_an_input_without_end_is_read_for_any_number_of_epochs() -> None:
    endless = numbers(100, 1, runs=2)
    assert [int(number) for _ in range(40) for number in endless] == list(range(80))


def test_keras_reads_the_same_for_one_step_at_a_time() -> None:
    iterator = iter(numbers(7, 2, is_for_fit=True))
    assert [values(next(iterator)) for _ in range(3)] == [[0, 1], [2, 3], [4, 5]]
    with pytest.raises(tf.errors.OutOfRangeError):
        next(iterator)
    stacked = tf.data.Dataset.range(8).batch(4, drop_remainder=True)
    for is_for_fit in (True, False):
        data = WorkerDataset(stacked, Reading(parts=2, part_size=2, is_for_fit=is_for_fit))
        first = next(iter(data))
        assert [v.numpy().tolist() for v in first.values] == [[0, 1], [2, 3]]
        assert first.values[0].shape == data.element_spec._value_specs[0].shape


@pytest.mark.parametrize("is_for_fit", [True, False])
def test_learners_are_given_none_for_what_is_left_out(is_for_fit: bool) -> None:
    data = tf.data.Dataset.range(4).map(lambda n: ({"a": n, "b": None}, None, n))
    read = WorkerDataset(data, Reading(parts=2, is_for_fit=is_for_fit))
    for number, element in enumerate(read):
        inputs, labels, weights = variable_adapter.select_replica(1, element)
        assert inputs["b"] is labels is None
        assert int(inputs["a"]) == int(weights) == 2 * number + 1
        if number == 1:
            break


def test_a_loop_in_a_function_ends() -> None:
    total = tf.Variable(0, dtype=tf.int64)

    @tf.function
    def run(iterator: tf.data.Iterator) -> None:
        for element in iterator:
            total.assign_add(variable_adapter.select_replica(0, element))
            total.assign_add(variable_adapter.select_replica(1, element))

    run(iter(numbers(6, 2)))
    assert int(total) == sum(range(6))
    run(iter(numbers(100, 2, runs=4)))
    assert int(total) == sum(range(6)) + sum(range(8))


def test_a_function_reads_for_many_learners() -> None:
    @tf.autograph.experimental.do_not_convert
    def read(iterator: tf.data.Iterator) -> tf.Tensor:
        element = iterator.get_next()
        return tf.add_n([variable_adapter.select_replica(n, element) for n in range(40)])

    function = tf.function(read)
    iterator = iter(numbers(1000, 40))
    assert [int(function(iterator)) for _ in range(2)] == [sum(range(40)), sum(range(40, 80))]
    assert function.experimental_get_tracing_count() == 1


def test_a_checkpoint_has_where_it_is(tmp_path: Path) -> None:
    iterator = iter(numbers(20, 2))
    next(iterator)
    path = tf.train.Checkpoint(iterator=iterator).write(str(tmp_path / "there"))
    other = iter(numbers(20, 2))
    tf.train.Checkpoint(iterator=other).read(path).assert_consumed()
    assert values(next(other)) == [2, 3]


@pytest.mark.parametrize("is_in_cycle", [False, True])
def test_nobody_waits_for_threads_of_an_iterator_that_is_dropped(is_in_cycle: bool) -> None:
    is_reading, may_end = threading.Event(), threading.Event()

    def read(number: np.int64) -> np.int64:
        if number:
            is_reading.set()
            may_end.wait()
        return number

    data = tf.data.Dataset.range(9).map(lambda n: tf.numpy_function(read, [n], tf.int64))
    iterator = iterate(data.prefetch(1))
    assert int(next(iterator)) == 0
    is_reading.wait()
    holder = [iterator]
    if is_in_cycle:
        holder.append(holder)
    # TensorFlow waits here for the thread that reads the next element.
    del iterator, holder
    gc.collect()
    (ending,) = [t for t in threading.enumerate() if t.name == "tf_syncdist_input"]
    may_end.set()
    ending.join()
