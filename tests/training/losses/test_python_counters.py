"""The analysis does not advance a counter that a step keeps in Python."""

import types

import keras
import pytest

from tf_syncdist.training.losses import python_counters

calls = 0
COUNTS = {"steps": 0, "of_generator": 0}


class Counting(keras.Model):
    of_class = 0

    def __init__(self):
        super().__init__()
        self.own, self.of_generator, self.width = 0, 0, 0
        self.stats, self.listed = types.SimpleNamespace(seen=0.0), [0]

    def train_step(self, data):
        self.own += 1
        Counting.of_class += 1
        self.stats.seen += 1
        self.listed[0] += 1
        count_globally()
        if not self.width:
            self.width = 4

    def counters(self):
        return [self.own, self.of_class, self.stats.seen, self.listed[0], calls, COUNTS["steps"]]


def count_globally():
    global calls
    calls += 1
    COUNTS["steps"] += 1


@pytest.fixture
def model():
    global calls
    calls = Counting.of_class = COUNTS["steps"] = COUNTS["of_generator"] = 0
    model = Counting()
    model.compile()
    return model


def analyze(model, is_eager, times=4, meanwhile=lambda: None):
    for _ in range(times):
        with python_counters.undoing_changes(model, is_eager) as undone:
            model.train_step(None)
            meanwhile()
    return undone


def test_only_the_first_trace_counts(model):
    undone = analyze(model, is_eager=False)
    assert model.counters() == [1] * 6
    assert undone.keys() == {
        *("Counting.own", "Counting.of_class", "Counting.stats.seen", "Counting.listed[0]"),
        *("calls", "COUNTS['steps']"),
    }


@pytest.mark.parametrize("is_built", [False, True])
def test_an_eager_step_counts_only_real_steps(model, is_built):
    model.built = is_built
    analyze(model, is_eager=True)
    assert model.counters() == [0] * 6
    model.train_step(None)
    analyze(model, is_eager=True)
    assert model.counters() == [1] * 6


def test_an_initialization_stays(model):
    analyze(model, is_eager=False)
    assert model.width == 4


def test_the_numbers_of_a_data_generator_are_left_alone(model):
    def generate():
        model.of_generator += 1
        COUNTS["of_generator"] += 1

    analyze(model, is_eager=False, meanwhile=generate)
    assert model.of_generator == COUNTS["of_generator"] == 4


def test_a_loss_function_may_count_in_an_enclosing_variable():
    count = 0

    def loss(y, prediction):
        nonlocal count
        count += 1

    model = keras.Sequential()
    model.compile(loss={"output": loss})
    for _ in range(3):
        with python_counters.undoing_changes(model, is_eager=False):
            loss(None, None)
    assert count == 1
