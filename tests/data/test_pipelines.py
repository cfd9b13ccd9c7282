"""Which rows each worker prepares, for the ways in which pipelines are written."""

import random
import tempfile
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.division.skip_control import SkipControl

from .dividing import divide, repeated_by_all

Data = tf.data.Dataset
SEED = 3

_prepared: list[Any] = []


def _counted(value: tf.Tensor) -> tf.Tensor:
    """Returns a value as it is, and notes that it was prepared. Calls may come in any order."""

    def note(value: np.ndarray) -> np.ndarray:
        _prepared.append(value)
        return value

    same = tf.numpy_function(note, [value], value.dtype, stateful=False)
    same.set_shape(value.shape)
    return same


def _prepare(x: Any, *others: Any) -> Any:
    return (_counted(x) * 10, *others) if others else _counted(x) * 10


def _of_some_length(x: tf.Tensor) -> tf.Tensor:
    return tf.range(_counted(x) % 5)


def _files(tmp_path: Path, suffix: str, content: Callable[[int], bytes]) -> Path:
    for number in range(22):
        path = tmp_path / "ab"[number % 2] / f"{number:02}{suffix}"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content(number))
    return tmp_path


def _records(tmp_path: Path) -> Data:
    with tf.io.TFRecordWriter(str(tmp_path / "records")) as writer:
        for number in range(22):
            writer.write(str(number).encode())
    return tf.data.TFRecordDataset(str(tmp_path / "records"))


def _number(text: tf.Tensor) -> tf.Tensor:
    return _prepare(tf.strings.to_number(text, tf.int64))


def _late_binding() -> Data:
    data = Data.range(22)
    for more in 1, 10:
        data = data.map(lambda x: _prepare(x) + more)  # noqa: B023 - as programs have it
    return data.batch(6)


def _counts_in_a_variable() -> Data:
    count = tf.Variable(0, dtype=tf.int64)
    return Data.range(22).map(lambda x: _counted(x) + count.assign_add(1)).batch(6)


def _counts_in_python() -> Data:
    seen: list[int] = []

    def count(x: np.int64) -> np.int64:
        seen.append(int(x))
        return np.int64(len(seen))

    return Data.range(22).map(lambda x: tf.numpy_function(count, [_counted(x)], tf.int64)).batch(6)


def _any_order() -> tf.data.Options:
    options = tf.data.Options()
    options.deterministic = False
    return options


def _range(count: int = 22) -> Data:
    return Data.range(count)


# A pipeline of some kind, and whether workers prepare their own rows only.
FORMS: dict[str, tuple[Callable[[], Data], bool]] = {
    "map": (lambda: _range().map(_prepare).batch(6), True),
    "odd_size": (lambda: _range(21).map(_prepare).batch(7), True),
    "last_of_one": (lambda: _range(25).map(_prepare).batch(6), True),
    "drop_remainder": (lambda: _range().map(_prepare).batch(6, drop_remainder=True), True),
    "parallel": (
        lambda: _range().map(_prepare, 2).batch(6, num_parallel_calls=2),
        True,
    ),
    "options": (lambda: _range().with_options(_any_order()).map(_prepare, 4).batch(6), True),
    "places": (lambda: _range(40).map(_prepare).skip(3).take(30).shard(2, 1).batch(6), True),
    "places_of_batches": (lambda: _range(30).map(_prepare).batch(6).skip(1), True),
    "repeat": (lambda: _range().map(_prepare).repeat(2).batch(6), True),
    "repeated_batches": (lambda: _range().map(_prepare).batch(6).repeat(2), True),
    "shuffle": (lambda: _range().map(_prepare).shuffle(9, SEED).batch(6), True),
    "shuffle_by_global_seed": (lambda: _range().map(_prepare).shuffle(9).batch(6), True),
    "shuffled_batches": (lambda: _range().map(_prepare).batch(6).shuffle(9, SEED), True),
    "cache": (lambda: _range().map(_prepare).cache().batch(6), False),
    "map_after_cache": (lambda: _range().cache().map(_prepare).batch(6), True),
    "cached_batches": (lambda: _range().map(_prepare).batch(6).cache(), False),
    "cache_then_shuffle": (lambda: _range().map(_prepare).cache().shuffle(9, SEED).batch(6), False),
    "enumerate": (
        lambda: _range().map(_prepare).enumerate().map(lambda i, x: (i, x + i)).batch(6),
        True,
    ),
    "enumerated_batches": (lambda: _range().map(_prepare).batch(6).enumerate(), True),
    "zip": (
        lambda: (
            Data.zip({"x": _range().map(_prepare), "y": (_range(30), _range().cache())})
            .shuffle(9, SEED)
            .batch(6)
        ),
        True,
    ),
    "zipped_batches": (
        lambda: Data.zip((_range().map(_prepare).batch(6), _range().batch(6))),
        True,
    ),
    "concatenate": (
        lambda: (
            _range(9).map(_prepare).concatenate(_range(13).map(lambda x: -_prepare(x))).batch(6)
        ),
        True,
    ),
    "interleave": (
        lambda: (
            _range(4).interleave(lambda i: Data.range(i * 6, i * 6 + 6), 2).map(_prepare).batch(6)
        ),
        True,
    ),
    "slices": (
        lambda: Data.from_tensor_slices((np.arange(22), {"y": np.eye(22)})).map(_prepare).batch(6),
        True,
    ),
    "filter": (lambda: _range(33).filter(lambda x: x % 3 > 0).map(_prepare).batch(6), True),
    "filter_last": (lambda: _range().map(_prepare).filter(lambda x: x % 3 > 0).batch(6), False),
    "unbatch": (lambda: _range().batch(4).unbatch().map(_prepare).batch(6), True),
    "padded": (
        lambda: _range().map(_of_some_length).padded_batch(6, [5], tf.constant(-1, tf.int64)),
        True,
    ),
    "padded_to_longest": (lambda: _range().map(_of_some_length).padded_batch(6), False),
    "ragged": (lambda: _range().map(_of_some_length).ragged_batch(6), True),
    "sparse": (
        lambda: (
            _range().map(lambda x: tf.sparse.from_dense(tf.one_hot(_counted(x) % 5, 5))).batch(6)
        ),
        True,
    ),
    "nothing": (
        lambda: _range().map(lambda x: (_prepare(x), None)).shuffle(9, SEED).batch(6),
        True,
    ),
    "late_binding": (_late_binding, True),
    "counts_in_a_variable": (_counts_in_a_variable, False),
    "counts_in_python": (_counts_in_python, False),
}


def _as_lists(value: Any) -> Any:
    if value is None:
        return None
    value = tf.sparse.to_dense(value) if isinstance(value, tf.SparseTensor) else value
    return value.to_list() if isinstance(value, tf.RaggedTensor) else value.numpy().tolist()


def _epochs(dataset: Data) -> list[list[list[Any]]]:
    return [[[*map(_as_lists, tf.nest.flatten(batch))] for batch in dataset] for _ in range(2)]


def _own(leaf: Any, worker: int, workers: int) -> Any:
    if not isinstance(leaf, list):
        return leaf
    start, stop = worker * len(leaf) // workers, (worker + 1) * len(leaf) // workers
    return leaf[start : max(stop, start + 1)]


def _check(make: Callable[[], Data], workers: int) -> list[float]:
    """Returns which part of the examples each worker prepares, once its rows are found right."""
    tf.random.set_seed(5)
    original = sharding.in_order(make())
    _prepared.clear()
    whole, shares = _epochs(original), []
    examples = len(_prepared)
    for worker in range(workers):
        tf.random.set_seed(5)
        data = divide(make(), workers, worker, workers)
        assert data.cardinality() == original.cardinality()
        _prepared.clear()
        expected = [[[_own(leaf, worker, workers) for leaf in b] for b in epoch] for epoch in whole]
        assert _epochs(data) == expected
        shares.append(len(_prepared) / examples)
    return shares


@pytest.mark.parametrize("name", FORMS)
def test_each_worker_prepares_its_rows(name: str) -> None:
    make, are_own = FORMS[name]
    shares = _check(make, 2)
    # Of odd batches, one worker has a row more than the other.
    assert max(shares) <= (0.58 if are_own else 1)
    assert are_own or shares == [1, 1]


@pytest.mark.parametrize("name", ["map", "odd_size", "last_of_one", "shuffle", "padded", "zip"])
def test_three_workers_prepare_their_rows(name: str) -> None:
    assert max(_check(FORMS[name][0], 3)) <= 0.43


@pytest.mark.parametrize("name", ["map", "odd_size", "last_of_one", "shuffle"])
@pytest.mark.parametrize(("pieces", "workers"), [(3, 3), (2, 3)])
def test_a_pass_follows_on_the_last_one(name: str, pieces: int, workers: int) -> None:
    make = FORMS[name][0]
    passes = [batch[0] for epoch in _epochs(make()) for batch in epoch]
    found: dict[int, list] = {}
    for worker in range(workers):
        parts = divide(make(), pieces, worker, workers, repeats=True, with_shares=True)
        for part in parts.take(2 * len(passes)):
            if part.share and int(part.number) < len(passes):
                found.setdefault(int(part.number), []).extend(part.batch.numpy().tolist())
    assert [sorted(found[n]) for n in range(len(passes))] == [sorted(batch) for batch in passes]


def test_files_are_read_by_those_who_have_them(tmp_path: Path) -> None:
    def encoded(number: int) -> bytes:
        return tf.io.encode_png(tf.fill([4, 4, 3], tf.cast(number, tf.uint8))).numpy()

    pictures = _files(tmp_path, ".png", encoded)

    def make() -> Data:
        options = {"image_size": (4, 4), "seed": SEED, "verbose": False}
        return keras.utils.image_dataset_from_directory(pictures, batch_size=6, **options)

    _check_reads(make)
    assert (
        max(_check(lambda: _records(tmp_path).map(_number, 2).shuffle(5, SEED).batch(6), 2)) == 0.5
    )


def _check_reads(make: Callable[[], Data]) -> None:
    with pytest.MonkeyPatch.context() as patched:
        read = tf.io.read_file
        patched.setattr(tf.io, "read_file", lambda name: read(_counted(name)))
        assert max(_check(make, 2)) <= 0.55


@pytest.mark.parametrize(("pieces", "workers"), [(2, 3), (3, 4), (1, 2), (1, 3)])
def test_pieces_that_are_dealt_out_are_prepared_once(pieces: int, workers: int) -> None:
    """With backup workers, or where each learner has whole batches."""
    _prepared.clear()
    # So many that it does not matter how far tf.data reads ahead.
    found, rows = [], 2400
    for worker in range(workers):
        data = Data.range(rows).map(_prepare).batch(6).prefetch(1)
        found += [x for b in divide(data, pieces, worker, workers) for x in b.numpy()]
    # As many passes over the data as the workers have runs for.
    assert len(found) == rows * workers // pieces
    assert np.ptp(np.bincount([x // 10 for x in found], minlength=rows)) <= 1
    assert len(_prepared) <= 1.3 * len(found)


@tf.function
def _noise() -> tf.Tensor:
    """Keeps the seed under which it was traced first."""
    return tf.random.uniform([])


def _random_maps() -> Iterator[Callable[[tf.Tensor], tf.Tensor]]:
    generator = tf.random.Generator.from_seed(1)
    layer = keras.layers.RandomBrightness(0.4, value_range=(0, 9), seed=3)
    yield lambda x: tf.random.uniform([])
    yield lambda x: tf.random.uniform([], seed=1)
    yield lambda x: tf.cond(x < 99, _noise, lambda: 0.0)
    yield lambda x: generator.uniform([])
    yield lambda x: layer(tf.fill([1, 1, 3], 5.0))[0, 0, 0]


@pytest.mark.parametrize("kind", range(5))
def test_random_numbers_are_each_examples_own(kind: int) -> None:
    """Those of all workers and epochs differ, and are the same in another run."""

    def run() -> list[float]:
        found = []
        for worker in range(3):
            tf.random.set_seed(5)
            data = Data.range(24).map(list(_random_maps())[kind]).batch(6)
            mine = divide(data, 3, worker, 3, repeats=True)
            found += [float(x) for batch in mine.take(8) for x in batch]
        return found

    found = run()
    assert found == run()
    assert len(found) == 48
    assert len({round(x, 6) for x in found}) >= 47


def test_a_cache_in_a_file_holds_all_examples() -> None:
    """Workers may share it."""
    with tempfile.TemporaryDirectory() as folder:
        numbers = iter(range(9))
        make = lambda: Data.range(22).map(_prepare).cache(f"{folder}/{next(numbers)}").batch(6)  # noqa: E731
        assert _check(make, 2) == [1, 1]


@pytest.mark.parametrize("repeats", [False, True])
def test_what_the_others_have_trained_on_is_not_prepared(repeats: bool) -> None:
    """A worker that comes later reads its input from where the others are."""
    runs = [0]
    control = SkipControl(lambda: 2 <= runs[0] < 490)
    whole = [b.numpy().tolist() for b in Data.range(6000).shuffle(50, SEED).batch(6)]
    data = Data.range(6000).shuffle(50, SEED).map(_prepare).batch(6).prefetch(1)
    mine = divide(data, 2, 1, 2, repeats=repeats, with_shares=True, skip_control=control)
    _prepared.clear()
    elements, found = iter(mine), []
    for runs[0] in range(500):
        found.append((control.read(elements).batch // 10).numpy().tolist())
    assert found[:2] + found[490:] == [batch[3:] for batch in whole[:2] + whole[490:500]]
    # Before it knew, tf.data has read ahead: as far as it likes, which depends on time and cores.
    prepared = {*map(int, _prepared)}
    assert prepared.issuperset(sum(found, []))
    assert prepared.isdisjoint(sum(whole[250:490], []))


def _through_python(function, parallel_calls):
    def call(x):
        return tf.ensure_shape(tf.numpy_function(function, [x], tf.int64), ())

    return _range().map(call, parallel_calls).batch(6)


class _Augmenter:
    def __init__(self, generator):
        self.settings = {"generator": generator}

    def __call__(self, x):
        return x + self.settings["generator"].integers(9)


_module = types.ModuleType("augmentation")
_module.augment = _Augmenter(np.random.default_rng(0))


@pytest.mark.parametrize(
    ("function", "parallel_calls", "is_divided"),
    [
        (lambda x: x + np.random.randint(9), 2, True),
        (lambda x: x + np.random.randint(9), 1, False),
        (lambda x: x + np.random.randint(9), None, False),
        (_Augmenter(np.random.default_rng()), 2, True),
        # Every worker would draw the same numbers for its rows.
        (_Augmenter(np.random.default_rng(0)), 2, False),
        (lambda x: _module.augment(x), 2, False),
        (lambda x: x + random.randrange(9), 2, True),
    ],
)
def test_python_is_divided_if_its_calls_are_independent(function, parallel_calls, is_divided):
    assert bool(repeated_by_all(_through_python(function, parallel_calls))) is not is_divided


def test_records_that_are_larger_than_their_result_are_parsed_before_the_buffer():
    def parse(record):
        return _number(tf.strings.strip(tf.strings.substr(record, 0, 2)))

    def records():
        for number in range(24):
            yield f"{number:<{1_000_000 if number >= 20 else 2}}"

    def make():
        data = Data.from_generator(records, output_signature=tf.TensorSpec((), tf.string))
        return data.map(parse).shuffle(1000, SEED).batch(6)

    _check(make, 2)
    own = {int(number) // 10 for batch in divide(make(), 2, 0, 2) for number in batch}
    _prepared.clear()
    list(divide(make(), 2, 0, 2))
    assert set(map(int, _prepared)) == own | {20, 21, 22, 23}


def test_a_map_that_shrinks_large_elements_stays_before_the_buffers():
    series = Data.from_tensors(np.zeros((1_000_000, 2))).repeat(22)
    assert repeated_by_all(series.map(lambda x: x[:4]).batch(6))
    assert not repeated_by_all(series.map(lambda x: x + 1).batch(6))


@pytest.mark.parametrize("barrier", [lambda d: d, lambda d: d.filter(lambda _: True), Data.cache])
def test_functions_that_share_a_seed_stay_paired(barrier):
    def views():
        generator = keras.random.SeedGenerator(7)
        decoded = _range(240).map(_prepare, 4)
        return decoded.map(lambda _: keras.random.uniform((), seed=generator))

    for worker in range(2):
        for one, other in divide(Data.zip(barrier(views()), views()).batch(6), 2, worker, 2):
            assert one.numpy().tolist() == other.numpy().tolist()


def test_a_pipeline_of_many_concatenations_is_read_whole():
    data = _range(1).map(_prepare)
    for number in range(1, 300):
        data = data.concatenate(Data.from_tensors(np.int64(10 * number)))
    found = [int(x) for batch in divide(data.batch(6), 2, 1, 2) for x in batch]
    assert found == [10 * number for number in range(300) if number % 6 >= 3]
