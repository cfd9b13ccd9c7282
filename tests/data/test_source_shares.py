"""A worker's part of a divided source, and of each step, follows its share."""

import collections
import itertools

import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data.batches.sections import Section
from tf_syncdist.data.input_plan import FitInput, InputStart
from tf_syncdist.data.sources import source_plan, trial_split
from tf_syncdist.data.sources.batch_turns import ShareTurns
from tf_syncdist.data.sources.record_files import OwnFiles
from tf_syncdist.data.sources.share_pieces import ShareSplitter
from tf_syncdist.data.sources.turn_cycle import Portion, turn_cycle
from tf_syncdist.tf_internals import grain_datasets

from .test_sources import (
    BATCH,
    COUNT,
    PIPELINES,
    STEPS,
    WORKERS,
    Data,
    _in_folder,  # noqa: F401 - a fixture
    decode,
    examples,
    numbers,
    read,
    records,
    shuffled,
    unless_seventh,
    worker_input,
)

SHARES = (3, 0, 1)


def passes_of(make, shares=SHARES, **options):
    inputs = (worker_input(make(), worker, shares=shares, **options) for worker in range(WORKERS))
    return [read(divided).passes[0] for divided in inputs]


def sizes_of(parts):
    return [[*map(len, step)] for step in itertools.zip_longest(*parts, fillvalue=[])]


@pytest.mark.parametrize(
    "name",
    [
        "cached batches",
        "errors",
        "buckets",
        "mixup",
        "concatenate",
        "own files",
        "few files, cache",
    ],
)
def test_each_example_is_used_once_and_decoded_by_its_worker(name):
    make, keeps_steps = PIPELINES[name]
    workers = [read(worker_input(make(), worker, shares=SHARES)) for worker in range(WORKERS)]
    parts, expected = [each.passes[0] for each in workers], [b.numpy().tolist() for b in make()]
    assert examples(*parts) == examples(expected)
    assert len(sizes_of(parts)) == len(expected) or not keeps_steps or name == "own files"
    assert 0.15 <= len(examples(parts[2])) / len(examples(expected)) <= 0.35
    assert not workers[1].decoded and not {*workers[0].decoded} & {*workers[2].decoded}


def test_every_step_has_a_whole_batch_in_the_proportion_of_the_shares():
    sizes = sizes_of(passes_of(PIPELINES["plain"][0], shares=(5, 2, 1)))
    assert sizes[:-1] == [[5, 2, 1]] * (STEPS - 1) and sum(sizes[-1]) == COUNT % BATCH


def test_pieces_that_join_batches_add_up_to_the_batch_size():
    shares, parts = (5, 5, 2), []
    for worker, share in enumerate(shares):
        pieces = ShareSplitter(Portion.of(worker, shares)).split(Data.range(7 * share).batch(7))
        parts.append([piece.batch.numpy().tolist() for piece in pieces])
        assert sum(parts[-1], []) == list(range(7 * share))
    assert [sum(step) for step in sizes_of(parts)] == [7] * 12


def test_batches_of_different_shapes_last_for_whole_steps():
    batches = Data.range(1, 4).map(lambda n: tf.fill([6, n], n))
    splitter = ShareSplitter(Portion(3, 4))
    shapes = [piece.batch.shape for piece in splitter.split(batches)]
    assert shapes == [(3, 1), (3, 1), (6, 2), (6, 3)]
    assert splitter.has_uneven_pieces(batches.element_spec)


@pytest.mark.parametrize(("counts", "files"), [([10] * 8, [2, 6]), ([34, 33, 33], [])])
def test_workers_keep_their_own_files_if_those_fit_the_shares(counts, files):
    (cut,) = source_plan.cuts_of(worker_input(records(*counts).batch(4), 0, shares=SHARES).source)
    assert sorted(collections.Counter(cut.owners).values()) == files


def test_the_steps_follow_the_files_that_workers_really_have():
    assert OwnFiles((100,) * 30, (5, 5, 2), 0.15).parts == (13, 12, 5)
    assert OwnFiles((900, 50, 50), SHARES, 0.15).parts == (90_000, 0, 10_000)


@pytest.mark.parametrize(
    "make",
    [
        lambda: numbers().map(decode).batch(BATCH).repeat(),
        lambda: shuffled().batch(9, True).map(decode).repeat(),
        lambda: numbers().repeat().map(decode).batch(BATCH),
    ],
)
def test_a_restarted_worker_finds_its_step_without_decoding_earlier_ones(make):
    def own(start):
        divided = worker_input(make(), 0, fit=FitInput(steps_per_epoch=7), shares=(5, 2, 1))
        return read(divided, steps=148 - 7 * start.epochs, start=start)

    # The skipped steps far outnumber those that are prefetched, which depend on the timing.
    whole, late = own(InputStart()), own(InputStart(epochs=20, is_late=True))
    assert late.passes[0] == whole.passes[0][140:]
    assert len(late.decoded) < len(whole.decoded) / 2


def plain_records(*counts):
    records(*counts)
    texts = Data.list_files("*.record", seed=1).interleave(tf.data.TFRecordDataset, 2)
    return texts.shuffle(50).map(lambda text: tf.strings.to_number(text, tf.int64))


SPLIT = {
    "examples": lambda: shuffled().map(decode).batch(4),
    "batches": lambda: shuffled().batch(3, True).map(lambda batch: decode(batch[::-1])),
    "files": lambda: plain_records(*[11] * 9).batch(4),
    "too few files": lambda: plain_records(33, 33, 33).batch(4),
    "errors": lambda: plain_records(*[11] * 9).map(unless_seventh).ignore_errors().batch(4),
}


@pytest.mark.parametrize("name", SPLIT)
def test_the_head_and_the_rest_of_a_pass_have_each_example_once(name):
    make = SPLIT[name]
    assert trial_split.can_split(worker_input(make(), 0).source)
    head = passes_of(make, shares=(), section=Section.HEAD)
    rest = passes_of(make, section=Section.REST)
    assert len(sizes_of(head)) == trial_split.head_steps(WORKERS) or name == "errors"
    assert len(examples(*head, *rest)) == len(examples(batch.numpy() for batch in make()))
    assert len(set(examples(*head, *rest))) == len(examples(*head, *rest))


def sorted_records(*counts):
    records(*counts)
    texts = tf.data.TFRecordDataset(sorted(tf.io.gfile.glob("*.record")))
    return texts.map(lambda text: tf.strings.to_number(text, tf.int64))


SORTED = {
    "examples": lambda: Data.range(400).map(decode).shuffle(400).batch(4),
    "batches": lambda: Data.range(400).map(decode).batch(4).shuffle(100),
    "files": lambda: sorted_records(133, 133, 134).shuffle(400).batch(4),
    "one file": lambda: sorted_records(400).shuffle(400).batch(4),
}


@pytest.mark.parametrize("name", SORTED)
def test_the_head_does_not_bypass_a_later_shuffle(name):
    head = examples(*passes_of(SORTED[name], shares=(), section=Section.HEAD))
    assert len(head) == 4 * trial_split.head_steps(WORKERS)
    assert min(np.histogram(head, 8, (0, 400))[0]) >= 4 and 12 < sum(n % 2 for n in head) < 36
    assert examples([head], *passes_of(SORTED[name], section=Section.REST)) == [*range(400)]


def test_an_older_checkpoint_continues_after_its_own_head():
    rest = examples(*passes_of(SORTED["examples"], section=Section.UNSHUFFLED_REST))
    assert rest == [*range(4 * trial_split.head_steps(WORKERS), 400)]


def with_repeated_names():
    records(*[12] * 12)
    names = Data.from_tensor_slices(sorted(tf.io.gfile.glob("*.record"))).repeat()
    texts = names.flat_map(tf.data.TFRecordDataset)
    return texts.map(lambda text: decode(tf.strings.to_number(text, tf.int64))).batch(4)


# Each has 144 examples.
ENDLESS = {
    "common": lambda: Data.range(144).shuffle(50, seed=1).repeat().map(decode).batch(4),
    "batches": lambda: Data.range(144).shuffle(50, seed=1).map(decode).batch(4).repeat(),
    "examples": lambda: (
        Data.range(144).map(lambda n: n).shuffle(9, 1).repeat().map(decode).batch(4)
    ),
    "files": lambda: plain_records(*[12] * 12).repeat().map(decode).batch(4),
    "names": with_repeated_names,
}


@pytest.mark.parametrize("name", ["common", "batches", "files", "names"])
def test_whole_passes_follow_the_rest_of_an_endless_input(name):
    fit, steps = FitInput(steps_per_epoch=1000), 36 - trial_split.head_steps(WORKERS)

    def parts(count, **options):
        inputs = (worker_input(ENDLESS[name](), w, fit=fit, **options) for w in range(WORKERS))
        return [read(divided, steps=count).passes[0] for divided in inputs]

    assert trial_split.can_split(worker_input(ENDLESS[name](), 0, fit=fit).source)
    head = parts(100, section=Section.HEAD)
    rest = parts(steps + 2 * 36, shares=(2, 1, 1), section=Section.REST)
    uses = np.bincount(examples(*head, *rest))
    # The workers' parts of the rest need not follow their shares exactly.
    assert len(uses) == 144 and np.sum(uses != 3) <= (16 if name in ("files", "names") else 0)
    assert {*uses} <= {2, 3, 4}


@pytest.mark.parametrize("name", ["batches", "examples"])
def test_a_restarted_worker_finds_its_step_in_a_pass_after_the_rest(name):
    def own(start):
        options = {"fit": FitInput(steps_per_epoch=40), "shares": (2, 1, 1)}
        divided = worker_input(ENDLESS[name](), 0, section=Section.REST, **options)
        return read(divided, steps=130 - 40 * start.epochs, start=start)

    whole, late = own(InputStart()), own(InputStart(epochs=3, is_late=True))
    assert late.passes[0] == whole.passes[0][120:]
    assert len(late.decoded) < len(whole.decoded) / 2


@pytest.mark.parametrize("name", ["cache", "periodic filter", "buckets", "sequences", "sampling"])
def test_a_pass_with_an_uncertain_head_is_not_split(name):
    assert not trial_split.can_split(worker_input(PIPELINES[name][0](), 0).source)


def test_numbered_batches_follow_the_shares():
    for shares, total in itertools.product([SHARES, (5, 5, 2), (24, 1, 1)], range(3, 30)):
        turns = [ShareTurns(total, worker, shares) for worker in range(WORKERS)]
        used = [own.batch_at(index) for own in turns for index in range(own.portion.own)]
        assert sorted(used) == list(range(total))
        for own, share in zip(turns, shares, strict=True):
            assert abs(own.portion.own - total * share / sum(shares)) < 1
            for index in range(own.portion.own):
                last = own.last_step_of(index)
                assert own.batches_before(last) <= index < own.batches_before(last + 1)


@pytest.mark.parametrize("is_loader", [False, True])
def test_parts_of_grain_follow_the_shares(is_loader):
    grain = pytest.importorskip("grain")
    data = grain.MapDataset.range(COUNT).shuffle(1)
    if is_loader:
        sampler = grain.samplers.IndexSampler(COUNT, num_epochs=1, shuffle=True, seed=1)
        data = grain.DataLoader(data_source=range(COUNT), sampler=sampler)
    cycle = turn_cycle(SHARES).tolist()
    parts = [list(grain_datasets.own_part(data, worker, WORKERS, cycle)) for worker in (0, 2)]
    assert examples(parts) == list(range(COUNT)) and np.array_equal([*map(len, parts)], [75, 25])
