"""Late workers keep the order of an input that shuffles and augments with seeded generators."""

import importlib.util
import random

import numpy as np
import pytest

from tf_syncdist.data.order.state_journal import PASS, StateJournal

pytestmark = pytest.mark.timeout(560)

BATCHES, COUNT = 48, 288
# Keras creates this many batches before the first epoch.
INSPECTED = 2
TORCH = ["torch"] * bool(importlib.util.find_spec("torch"))
PY_DATASETS = ["all", "at_end", "own_generator", "short_epochs", "executions", "threads"]
FUNCTIONS = ["generator", "private_generator", "numpy_function"]
CASES = {
    "cutoff": [*PY_DATASETS, "short_threads", *FUNCTIONS, *TORCH],
    "backup": ["all", "short_threads"],
}
JOBS = {
    "cutoff": {"workers": 2, "arguments": {"cases": CASES["cutoff"]}},
    "backup": {"workers": 3, "arguments": {"cases": CASES["backup"], "backup_workers": 1}},
}


def orders_after(generator, draws):
    """Returns the orders of a process that creates the given numbers of batches before each."""
    order, orders = list(range(COUNT)), []
    for count in draws:
        for _ in range(count):
            generator.random()
        generator.shuffle(order)
        orders.append(order[:4])
    return orders


@pytest.mark.parametrize(("name", "case"), [(name, case) for name in CASES for case in CASES[name]])
def test_all_workers_shuffle_alike_and_use_no_example_twice(jobs, name, case):
    jobs[name].common(case, "orders")
    for of_workers in zip(*jobs[name].each(case, "examples"), strict=True):
        examples = sum(of_workers, [])
        assert len(examples) == len(set(examples)) > 0


WHOLE = [INSPECTED, BATCHES, BATCHES]


@pytest.mark.parametrize(
    ("name", "case", "generator", "draws"),
    [
        ("cutoff", "all", np.random.RandomState, WHOLE),
        ("backup", "all", np.random.RandomState, WHOLE),
        ("cutoff", "at_end", np.random.RandomState, WHOLE),
        ("cutoff", "own_generator", np.random.default_rng, WHOLE[:-1]),
        ("cutoff", "threads", np.random.default_rng, WHOLE),
        ("cutoff", "short_epochs", random.Random, [INSPECTED, 20, 20, 8, 20]),
        ("cutoff", "executions", np.random.RandomState, [INSPECTED, 24, 24, 24, 24]),
        ("cutoff", "generator", np.random.RandomState, [0, BATCHES]),
        ("cutoff", "private_generator", np.random.default_rng, [0, BATCHES]),
        ("cutoff", "numpy_function", np.random.RandomState, [0, BATCHES]),
    ],
)
def test_the_orders_are_those_of_a_process_that_skips_nothing(jobs, name, case, generator, draws):
    assert jobs[name].common(case, "orders") == orders_after(generator(1), draws)


def test_an_epoch_ends_after_its_steps_or_with_the_pass(jobs):
    assert jobs["cutoff"].common("short_epochs", "steps") == [20, 20, 8, 20]
    assert jobs["cutoff"].common("short_threads", "steps") == [20, 20, 8, 20]
    assert jobs["backup"].common("short_threads", "steps")[::2] == [20, 20]


def test_a_peer_gets_the_start_of_an_earlier_pass_which_a_checkpoint_lacks():
    journal = StateJournal()
    for number in range(3):
        journal.record(PASS, number, [np.uint32([number])])
    restarted = StateJournal()
    restarted.is_late = True
    restarted.fetch = lambda kind, number, seconds: bytearray(journal.read(kind, number)[0]) or None
    assert restarted.look_up(PASS, 1, own=None) == [np.uint32([1])]
    assert list(journal.entries) == [(PASS, 2)]


def test_no_worker_is_reported_to_read_other_data(jobs):
    for name in JOBS:
        assert not any("different data" in log for log in jobs[name].logs.values())
