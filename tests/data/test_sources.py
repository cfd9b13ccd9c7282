"""Workers that divide a source use each example once, and each does only its part of the work."""

import collections
import itertools
import os
import types

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints import pipeline_graphs
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.input_plan import FitInput, InputStart, ReplicaLayout
from tf_syncdist.data.order.input_order import InputOrder, Inputs
from tf_syncdist.data.sources import source_plan
from tf_syncdist.data.sources.batch_turns import BatchTurns
from tf_syncdist.data.training_input import ReplicaInput
from tf_syncdist.keras_hooks import file_lists, patches
from tf_syncdist.strategies.replica_input.input_advice import advice_text
from tf_syncdist.tf_internals import grain_datasets
from tf_syncdist.tf_internals.datasets import nodes

from .test_seeking import QuietJob

Data = tf.data.Dataset
COUNT, BATCH, WORKERS = 100, 8, 3
STEPS = -(-COUNT // BATCH)
decoded = []


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    patches.install()
    monkeypatch.chdir(tmp_path)


@tf.autograph.experimental.do_not_convert
def decode(numbers):
    def note(values):
        decoded.extend(np.ravel(values).tolist())
        return values

    return tf.ensure_shape(tf.numpy_function(note, [numbers], tf.int64, False), numbers.shape)


def numbers():
    return Data.range(COUNT)


def shuffled(seed=1):
    return numbers().shuffle(COUNT, seed)


def fixed_order():
    return numbers().map(decode).shuffle(COUNT, 1, reshuffle_each_iteration=False)


def records(*counts):
    ends = np.cumsum(counts)
    for index, end in enumerate(ends):
        with tf.io.TFRecordWriter(f"{index}.record") as writer:
            for number in range(end - counts[index], end):
                writer.write(f"{number:03}")
    texts = Data.list_files("*.record", seed=1).interleave(tf.data.TFRecordDataset, 2)
    return texts.map(lambda text: decode(tf.strings.to_number(text, tf.int64)))


def truncated_records():
    records(70, 20, 10)
    os.truncate("0.record", 35 * 19 + 14)
    texts = tf.data.TFRecordDataset(["0.record", "1.record", "2.record"]).shuffle(9, 1)
    return texts.map(lambda text: decode(tf.strings.to_number(text, tf.int64)))


def paired(first, second):
    tf.debugging.assert_equal(first, second)
    return first


def unless_seventh(number):
    tf.debugging.assert_positive(number % 7)
    return number


def noisy(number):
    return number * 1000 + tf.random.uniform((), 0, 1000, tf.int64, seed=2)


def worker_input(data, worker, whole=True, backup=0, key=0, fit=None, **parts):
    order = InputOrder(Inputs([data], may_divide_caches=True), key, worker, True)
    order.seed = 5
    order.adopt({})
    pieces = WORKERS - backup
    layout = ReplicaLayout(pieces, ("/CPU:0",), whole_batches=whole, waits_for_all=not backup)
    assignment = Assignment(pieces, worker, WORKERS, **parts)
    return ReplicaInput(data, order, fit or FitInput(), QuietJob(), layout, assignment)


def read(divided, passes=1, steps=None, start=None):
    """Returns one worker's pieces in each pass, and what it has decoded."""
    data = divided.distribute(lambda: None, start or InputStart())
    data.agreed = None
    decoded.clear()
    found = [[] for _ in range(passes)]
    for pieces in found:
        try:
            for piece in itertools.islice(data, steps):
                is_empty = not getattr(piece, "share", 1)
                pieces.append([] if is_empty else getattr(piece, "batch", piece).numpy().tolist())
        except tf.errors.OutOfRangeError:
            pass
    return types.SimpleNamespace(passes=found, decoded=decoded.copy())


def examples(*lists_of_pieces):
    return sorted(row for pieces in lists_of_pieces for piece in pieces for row in piece)


# Each pipeline, and whether its pass keeps the number of steps.
PIPELINES = {
    "plain": (lambda: shuffled().map(decode).batch(BATCH), True),
    "cache": (lambda: shuffled().map(decode).cache().shuffle(50).batch(BATCH), True),
    "file cache": (lambda: shuffled().map(decode).cache("cache").batch(BATCH), True),
    "cached batches": (lambda: shuffled().batch(BATCH).map(decode).cache().shuffle(9), False),
    "periodic filter": (
        lambda: numbers().map(decode).filter(lambda n: n % WORKERS > 0).batch(BATCH),
        False,
    ),
    "errors": (
        lambda: numbers().map(decode).map(unless_seventh).ignore_errors().batch(BATCH),
        False,
    ),
    "buckets": (
        lambda: (
            shuffled()
            .map(decode)
            .bucket_by_sequence_length(lambda n: tf.cast(n, tf.int32), [30], [9, 4])
        ),
        False,
    ),
    "drop remainder": (lambda: numbers().map(decode).batch(9, True), False),
    "mixup": (
        lambda: Data.zip(shuffled().map(decode).batch(BATCH), shuffled(2).batch(BATCH)).map(
            lambda first, second: first + 0 * second[::-1]
        ),
        True,
    ),
    "paired shuffles": (
        lambda: (
            Data.zip(numbers().map(decode).shuffle(COUNT, 1), shuffled()).map(paired).batch(BATCH)
        ),
        True,
    ),
    "paired seeds": (
        lambda: (
            Data.zip(numbers().map(noisy), numbers().map(noisy).filter(lambda _: True))
            .map(lambda first, second: decode(paired(first, second) // 1000))
            .batch(BATCH)
        ),
        True,
    ),
    "split of examples": (lambda: fixed_order().skip(11).take(71).cache().batch(BATCH), True),
    "split of batches": (lambda: fixed_order().batch(BATCH).prefetch(1).skip(2).take(8), True),
    "sequences": (lambda: numbers().map(decode).batch(4, True).shuffle(9).batch(3), True),
    "concatenate": (
        lambda: numbers().take(41).map(decode).concatenate(numbers().skip(41)).batch(BATCH),
        True,
    ),
    "sampling": (
        lambda: Data.sample_from_datasets(
            [numbers().take(70).map(decode), numbers().skip(70).map(decode)], seed=1
        ).batch(BATCH),
        True,
    ),
    "own files": (lambda: records(20, 18, 17, 16, 15, 14).batch(BATCH), True),
    "few files": (lambda: records(70, 20, 10).batch(BATCH), True),
    "truncated file": (lambda: truncated_records().ignore_errors().batch(BATCH), False),
    "errors after batch": (
        lambda: (
            numbers()
            .map(lambda n: unless_seventh(n // 30 + 5) * 0 + n)
            .batch(BATCH)
            .map(decode)
            .ignore_errors()
        ),
        False,
    ),
    "few files, cache": (lambda: records(70, 20, 10).cache("cache").batch(BATCH), True),
}


@pytest.mark.parametrize("name", PIPELINES)
def test_each_example_is_decoded_by_one_worker_and_used_once(name):
    make, keeps_steps = PIPELINES[name]
    workers = [read(worker_input(make(), worker), passes=2) for worker in range(WORKERS)]
    expected = [batch.numpy().tolist() for batch in make()]
    for pieces in zip(*(worker.passes for worker in workers), strict=True):
        assert examples(*pieces) == examples(expected)
        assert max(map(len, pieces)) == len(expected) or not keeps_steps
        assert min(map(len, pieces)) >= len(expected) // 2
        assert max(len(piece) for own in pieces for piece in own) <= 3
    calls = collections.Counter(number for worker in workers for number in worker.decoded)
    assert max(calls.values()) == (1 if "cache" in name or name == "split of examples" else 2)


@pytest.mark.parametrize(("name", "files"), [("own files", [2, 2, 2]), ("few files", [])])
def test_workers_have_their_own_files_if_those_are_balanced(name, files):
    (cut,) = source_plan.cuts_of(worker_input(PIPELINES[name][0](), 0).source)
    assert sorted(collections.Counter(cut.owners).values()) == files


def alternating():
    classes = [Data.range(first, COUNT, WORKERS) for first in range(WORKERS)]
    return Data.choose_from_datasets(classes, Data.range(WORKERS).repeat())


@pytest.mark.parametrize(
    "make",
    [
        lambda: alternating().map(decode),
        lambda: numbers().map(decode).cache().shuffle(COUNT),
        lambda: Data.zip(numbers().map(decode), numbers()).map(paired),
    ],
)
def test_a_part_of_a_source_that_alternates_has_all_classes(make):
    classes = np.array(examples(*read(worker_input(make().batch(BATCH), 1)).passes)) % WORKERS
    assert np.bincount(classes, minlength=WORKERS).min() >= 6


def test_a_part_of_a_grain_mix_has_all_classes():
    grain = pytest.importorskip("grain")
    classes = [grain.MapDataset.range(first, 99, WORKERS).shuffle(1) for first in range(WORKERS)]
    data = grain.MapDataset.mix(classes).to_iter_dataset()
    parts = [list(grain_datasets.own_part(data, worker, WORKERS)) for worker in range(WORKERS)]
    assert examples(parts) == list(range(99))
    assert (
        min(np.bincount(np.array(part) % WORKERS, minlength=WORKERS).min() for part in parts) >= 6
    )


def test_a_new_pass_reshuffles_grain_but_keeps_a_split():
    grain = pytest.importorskip("grain")
    data = grain.MapDataset.range(40).shuffle(1)[:30].shuffle(2).to_iter_dataset()
    before, shuffles = list(data), grain_datasets.GrainShuffles(data)
    shuffles.shift_seeds(7)
    assert list(data) != before and sorted(data) == sorted(before)
    shuffles.shift_seeds(0)
    assert list(data) == before


def listed(names, held_out=0):
    labels = Data.from_tensor_slices([len(name) for name in names])
    pairs = Data.zip(Data.from_tensor_slices(names), labels)
    return pairs.skip(held_out).shuffle(len(names), 1).cache().batch(2)


def test_a_list_of_files_is_narrowed_to_the_jobs():
    of_job, own = listed(["ccc", "a", "bb"]), ["a", "new", "bb", "ccc"]
    hashes = file_lists.name_hashes(of_job)
    narrowed = file_lists.narrowed(listed(own), hashes)
    assert pipeline_graphs.outline(narrowed) == pipeline_graphs.outline(of_job)
    np.testing.assert_equal(*(list(data.as_numpy_iterator()) for data in (narrowed, of_job)))
    assert all(map(nodes.can_copy, filter(nodes.inputs, nodes.walk(narrowed))))
    assert file_lists.narrowed(listed(own[1:]), hashes) is None
    # A split that follows from the number of files makes it another pipeline.
    other = file_lists.narrowed(listed(own, held_out=1), hashes)
    assert pipeline_graphs.outline(other) != pipeline_graphs.outline(of_job)


@pytest.mark.parametrize("count", [COUNT, 97])
def test_repeated_batches_keep_the_steps_of_a_pass(count):
    def make():
        return Data.range(count).map(decode).cache().shuffle(50).batch(BATCH).repeat().prefetch(1)

    workers = [read(worker_input(make(), w), steps=2 * STEPS).passes[0] for w in range(WORKERS)]
    for steps in (slice(STEPS), slice(STEPS, None)):
        assert examples(*(pieces[steps] for pieces in workers)) == list(range(count))


def test_batches_of_fewer_examples_than_workers_keep_their_size():
    data = Data.range(12).map(decode).batch(2)
    workers = [read(worker_input(data, worker)).passes[0] for worker in range(WORKERS)]
    assert [len(examples(step)) for step in zip(*workers, strict=True)] == [2] * 6


def test_only_unequal_parts_drop_several_remainders():
    decodes = numbers().map(decode)
    sources = [decodes, decodes.filter(lambda n: n > 9), decodes.filter(lambda n: n > 9).repeat()]
    plans = [worker_input(source.batch(9, True), 0).source for source in sources]
    assert list(map(source_plan.drops_own_remainders, plans)) == [False, True, False]


def test_a_straggler_gets_other_examples_in_each_pass():
    divided = worker_input(numbers().batch(4).map(decode), 0, backup=1)
    assert set(examples(*read(divided, steps=50).passes)) == set(range(COUNT))


def test_a_killed_worker_can_write_its_cache_file_again(tmp_path):
    make, _ = PIPELINES["file cache"]
    first = read(worker_input(make(), 1))
    (index,) = tmp_path.glob("*.index")
    index.rename(f"{index.with_suffix('')}_0.lockfile")
    assert sorted(read(worker_input(make(), 1)).decoded) == sorted(first.decoded)
    assert not read(worker_input(make(), 1)).decoded


def cached_batches():
    return shuffled().map(decode).batch(BATCH).cache()


def test_by_default_a_worker_caches_its_rows_of_the_same_batches():
    scripts = [cached_batches() for _ in range(WORKERS)]
    expected = [batch.numpy().tolist() for batch in cached_batches()]
    for fit in range(2):
        workers = [read(worker_input(d, w, False, key=fit), 2) for w, d in enumerate(scripts)]
        for pieces in zip(*(worker.passes for worker in workers), strict=True):
            assert [sum(step, []) for step in zip(*pieces, strict=True)] == expected
        # The check for different data decodes the first batch, and a short piece is padded.
        assert max(len(worker.decoded) for worker in workers) <= (0 if fit else 3 * STEPS + BATCH)
    assert examples(batch.numpy() for batch in scripts[0]) == list(range(COUNT))


@pytest.mark.parametrize("whole", [False, True])
def test_a_cache_that_defines_a_split_stays_whole(whole):
    data = cached_batches()
    train = read(worker_input(data.skip(3), 0, whole))
    held_out = examples(batch.numpy() for batch in data.take(3))
    assert set(held_out).isdisjoint(examples(*train.passes))


@pytest.mark.parametrize("whole", [False, True])
def test_a_filled_cache_is_used(whole):
    data = cached_batches()
    list(data)
    divided = worker_input(data, 0, whole)
    assert not read(divided).decoded and divided.repeated_work(data) == ([], [])


def large_records():
    texts = Data.from_tensor_slices([" " * 100_000] * 12).repeat(2).flat_map(Data.from_tensors)
    return texts.map(tf.strings.length).shuffle(1000).batch(4)


def generated():
    return Data.from_generator(lambda: range(30), output_signature=tf.TensorSpec((), tf.int64))


@pytest.mark.parametrize(
    ("make", "whole", "named", "remedy"),
    [
        (PIPELINES["cache"][0], False, "`map(decode)` before `cache`", "divides that work"),
        (PIPELINES["cache"][0], True, "", ""),
        (PIPELINES["plain"][0], False, "", ""),
        (PIPELINES["own files"][0], False, "reader of the record files", "divides that work"),
        (PIPELINES["few files"][0], False, "reader of the record files", "No option"),
        (large_records, False, "too large for a later buffer", "divides that work"),
        (lambda: numbers().map(decode).unique().batch(4), True, "before `unique`", "No option"),
        (
            lambda: generated().batch(4).map(decode),
            False,
            "runs the generator and `map(decode)` on batches",
            "divides `map(decode)` on batches among",
        ),
    ],
)
def test_the_advice_names_repeated_work_and_only_a_true_remedy(make, whole, named, remedy):
    data = make()
    divided = worker_input(data, 0, whole)
    read(divided)
    text = advice_text(*divided.repeated_work(data), job=frozenset())
    assert named in text and remedy in text and bool(text) == bool(named)


def test_numbered_batches_are_used_once_in_as_many_steps():
    for workers, total in itertools.product(range(1, 9), range(8, 30)):
        used = []
        for worker in range(workers):
            turns = BatchTurns(total, worker, workers, workers)
            batches = map(turns.batch_at, range(turns.num_batches))
            own = [(b, piece) for b in batches for piece in turns.tail.get(b, range(workers))]
            assert len(own) == total and len(turns.tail) <= 2
            used += own
        assert sorted(used) == list(itertools.product(range(total), range(workers)))
