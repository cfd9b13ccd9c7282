"""An input that is opened at a position continues like one that was read up to there."""

import itertools
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.rotation import Rotation
from tf_syncdist.data.input_plan import FitInput, InputStart, ReplicaLayout
from tf_syncdist.data.job_inputs import JobInputs
from tf_syncdist.data.lone_input import lone_input
from tf_syncdist.data.order.input_order import InputOrder, Inputs, StoredOrder
from tf_syncdist.data.training_input import ReplicaInput
from tf_syncdist.keras_hooks import keras_call, patches
from tf_syncdist.tf_internals import input_adapter

Data = tf.data.Dataset
COUNT, BATCH, STEPS = 46, 4, 12
reads = []


@pytest.fixture(autouse=True)
def _patched():
    patches.install()


def records(source=None):
    """Stands for record files: its length is unknown, and skipping an element reads it."""

    def read(number):
        reads.append(number)
        return True

    def is_read(number):
        return tf.ensure_shape(tf.numpy_function(read, [number], tf.bool, stateful=False), ())

    return (Data.range(COUNT) if source is None else source).filter(is_read)


def known():
    return records().apply(tf.data.experimental.assert_cardinality(COUNT))


def shards():
    return records(Data.range(2).shuffle(2).interleave(lambda n: Data.range(n, COUNT, 2), 2))


def decode(number):
    return 10 * number


def noise(number):
    return 1000 * number + tf.random.uniform((), 0, 1000, tf.int64, seed=3)


def arrays(shuffle):
    with keras_call.in_progress(keras_call.KerasCall("fit", None)):
        made = input_adapter.ArrayDataAdapter(np.arange(COUNT), batch_size=BATCH, shuffle=shuffle)
        return made.get_tf_dataset()


WITH_PASSES = {
    "repeat, batch": lambda: known().shuffle(5).repeat().map(decode).batch(BATCH),
    "batch, repeat": lambda: known().shuffle(5).map(decode).batch(BATCH).repeat(),
    "shards": lambda: shards().shuffle(5).repeat().map(decode).batch(BATCH, True),
    "shards, batch": lambda: shards().map(decode).batch(BATCH).repeat(),
    "repeat, shuffle": lambda: shards().repeat().map(decode).shuffle(3).batch(BATCH),
    "finite": lambda: known().shuffle(5).map(decode).batch(BATCH),
}
OTHERS = {
    "large buffer": lambda: records().shuffle(200).repeat().batch(BATCH),
    "cache": lambda: shards().map(decode).cache().shuffle(50).batch(BATCH).repeat(),
    "shuffled batches": lambda: known().map(decode).batch(BATCH).shuffle(5).repeat(),
    "counted repeat": lambda: known().shuffle(9).repeat(3).repeat().batch(BATCH),
    "split": lambda: known().shuffle(9).skip(3).take(30).repeat().shard(2, 1).batch(BATCH),
    "zip": lambda: Data.zip((known().shuffle(9).repeat(),) * 2).map(tf.subtract).batch(BATCH),
    "zip first": lambda: Data.zip((known().shuffle(9),) * 2).map(tf.add).repeat().batch(BATCH),
    "varying length": lambda: (
        known().shuffle(50).take(30).filter(lambda n: n > 9).repeat().batch(4)
    ),
    "random filter": lambda: (
        known().filter(lambda _: tf.random.uniform(()) < 0.7).repeat().batch(4)
    ),
    "late filter": lambda: known().shuffle(9).repeat().filter(lambda n: n > 9).batch(BATCH),
    "seeded noise": lambda: known().shuffle(9).repeat().map(noise).batch(BATCH),
    "ragged": lambda: records().map(tf.range).ragged_batch(BATCH).repeat().shuffle(3),
    "arrays": lambda: arrays(True),
    "arrays by batch": lambda: arrays("batch"),
}
LAYOUTS = {
    "sliced": {},
    "backup": {"waits_for_all": False},
    "whole": {"whole_batches": True},
    "elastic": {"is_elastic": True},
}


class QuietJob(JobInputs):
    """A job in which no worker falls behind."""

    def __init__(self):
        controller = types.SimpleNamespace(
            run=0,
            replays=lambda step: False,
            notices=types.SimpleNamespace(say_once=lambda *_, **__: None),
            expected=lambda: (0, 1, 2),
        )
        reports = types.SimpleNamespace(send_batch=id, send_pass=id)
        super().__init__(types.SimpleNamespace(input_reports=reports), controller, lambda: None)

    def check_pass(self):
        pass

    def watch(self, dataset, *_, **__):
        return dataset


class Reader:
    """Reads an input as `fit` does, starting at `step`."""

    def __init__(self, name, layout, step=0, state=None):
        data = (WITH_PASSES | OTHERS)[name]()
        is_arrays = name.startswith("arrays")
        self.is_finite = is_arrays or name == "finite"
        self.order = order = InputOrder(Inputs([] if is_arrays else [data]), 0, 1, True)
        order.make_resumable(StoredOrder(state or {}, *divmod(step, STEPS)))
        order.adopt({})
        fit = FitInput(
            STEPS if is_arrays else None, steps_per_epoch=None if self.is_finite else STEPS
        )
        start, self.job = InputStart(*divmod(step, STEPS), is_resumed=True), QuietJob()
        self.job.controller.run = step
        if layout == "alone":
            self.data = lone_input(data, order, fit, start, self.job.count_steps, ["/CPU:0"])
        else:
            spread = ReplicaLayout(2, ("/CPU:0",), **LAYOUTS[layout])
            rotating = Assignment(2, 1, 3, rotation=Rotation(3, int(data.cardinality())))
            assignment = rotating if layout == "backup" else Assignment(2, 1, 2)
            made = ReplicaInput(data, order, fit, self.job, spread, assignment)
            self.data = made.distribute(lambda: None, start)
            # This worker reads its pieces without their weights, which need the other workers.
            self.data.agreed = None
        self.iterator = None

    def read(self, count):
        found, controller = [], self.job.controller
        for _ in range(count):
            if self.iterator is None or (self.is_finite and controller.run % STEPS == 0):
                self.iterator = iter(self.data)
            found.append(tf.nest.flatten(next(self.iterator), True)[0].numpy().tolist())
            controller.run += 1
        return found


CASES = [
    *itertools.product([*WITH_PASSES, *OTHERS], ["sliced"]),
    *itertools.product(["repeat, batch", "shards, batch", "finite", "arrays"], ["backup"]),
    *itertools.product(["batch, repeat", "shards", "repeat, shuffle", "finite"], ["whole"]),
    *itertools.product(["shards", "finite"], ["elastic"]),
    *itertools.product(["shards", "finite", "arrays", "seeded noise", "zip"], ["alone"]),
    ("arrays", "whole"),
]


@pytest.mark.parametrize(("name", "layout"), CASES)
def test_a_resumed_input_continues_exactly(name, layout):
    healthy = Reader(name, layout)
    expected = healthy.read(62)
    assert Reader(name, layout, 41, healthy.order.saved_state()).read(21) == expected[41:]


@pytest.mark.parametrize("name", ["shards", "shards, batch", "large buffer", "repeat, shuffle"])
def test_measuring_a_pass_keeps_the_order_of_one_process(name):
    try:
        keras.utils.set_random_seed(4)
        expected = [batch.numpy().tolist() for batch in (WITH_PASSES | OTHERS)[name]().take(40)]
        keras.utils.set_random_seed(4)
        reader = Reader(name, "alone")
        assert reader.read(40) == expected and reader.order.marks.lengths
    finally:
        tf.random.set_seed(None)


def reads_to_resume(name, layout, step, state):
    reader = Reader(name, layout, step, state)
    reads.clear()
    reader.read(1)
    return len(reads)


@pytest.fixture
def without_prefetching(monkeypatch):
    """Makes the counts independent of the machine's speed."""
    monkeypatch.setattr("tf_syncdist.data.training_input.WINDOW", 0)
    options = tf.data.Options()
    options.autotune.enabled = False
    options.experimental_optimization.apply_default_optimizations = False
    for name, make in WITH_PASSES.items():
        monkeypatch.setitem(WITH_PASSES, name, lambda make=make: make().with_options(options))


@pytest.mark.parametrize(
    ("name", "layout"),
    [
        *itertools.product(["repeat, batch", "shards, batch", "finite"], ["sliced"]),
        *itertools.product(["batch, repeat", "shards"], ["backup"]),
        *itertools.product(["shards", "shards, batch"], ["whole"]),
    ],
)
def test_pass_1000_costs_as_much_as_pass_2(without_prefetching, name, layout):
    healthy = Reader(name, layout)
    healthy.read(STEPS + 1)
    state = healthy.order.saved_state()
    # The distance is a whole number of passes in every case, and over 1,000 of them.
    early = 11 if layout == "backup" else 16
    late = early + 2 * COUNT * STEPS * 11
    costs = [reads_to_resume(name, layout, step, state) for step in (early, late)]
    assert costs[0] == costs[1] <= COUNT


def test_a_shuffle_after_repeat_reads_only_the_passes_in_its_buffer(without_prefetching):
    healthy = Reader("repeat, shuffle", "sliced")
    healthy.read(STEPS + 1)
    state = healthy.order.saved_state()
    assert reads_to_resume("repeat, shuffle", "sliced", 11_508, state) <= 2 * COUNT


def test_a_checkpoint_without_the_length_of_a_pass_resumes_exactly(without_prefetching):
    healthy = Reader("shards", "alone")
    expected, resumed = healthy.read(603), Reader("shards", "alone", 600, healthy.order.state)
    reads.clear()
    assert resumed.read(3) == expected[600:] and len(reads) <= 3 * COUNT


@pytest.mark.parametrize("name", ["late filter", "finite"])
def test_a_new_pass_is_announced_and_can_be_resumed(monkeypatch, caplog, name):
    healthy = Reader(name, "alone")
    expected = healthy.read(48)
    monkeypatch.setenv("TF_SYNCDIST_SKIP_SECONDS", "0")
    first = Reader(name, "alone", 27, healthy.order.saved_state())
    batches = first.read(21)
    assert batches[:9] not in (expected[27:36], expected[:9])
    assert (batches[9:] == expected[36:]) == (name == "finite")

    monkeypatch.setenv("TF_SYNCDIST_SKIP_SECONDS", "inf")
    assert Reader(name, "alone", 30, first.order.saved_state()).read(18) == batches[3:]
    assert caplog.text.count("continues with a new pass") == 1


@pytest.mark.parametrize(
    ("seeds", "differs"), [((1, 2), True), ((1, 1), False), ((None, None), False)]
)
def test_a_resume_notices_a_seed_that_the_script_has_drawn_again(seeds, differs):
    state = {}
    for seed in seeds:
        order = InputOrder(Inputs([Data.range(8).shuffle(8, seed).batch(2)]), 0, 0, True)
        order.make_resumable(StoredOrder(state, 0, 1))
        order.adopt({})
        state = order.saved_state()
    assert order.has_other_seeds == differs
