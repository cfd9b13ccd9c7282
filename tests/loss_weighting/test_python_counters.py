"""The analysis does not advance a counter that a step keeps in Python."""

import dataclasses
import types

import keras
import pytest

from tf_syncdist.loss_weighting import python_counters

calls = 0
COUNTS = {"steps": 0, "of_generator": 0}


@dataclasses.dataclass(slots=True)
class Annealer:
    step: int = 0

    def advance(self):
        self.step += 1


class Counting(keras.Model):
    of_class = 0

    def __init__(self):
        super().__init__()
        self.own, self.of_generator, self.width = 0, 0, 0
        self.stats, self.listed = types.SimpleNamespace(seen=0.0), [0]
        self.annealer, self._beta, self.is_ready = Annealer(), 0.0, False

    @property
    def beta(self):
        return self._beta

    @beta.setter
    def beta(self, value):
        self._beta = value

    def train_step(self, data):
        self.own += 1
        Counting.of_class += 1
        self.stats.seen += 1
        self.listed[0] += 1
        count_globally()
        self.annealer.advance()
        self.beta += 1
        if not self.is_ready:
            self.width, self.is_ready = 4, True

    def generate(self):
        self.of_generator += 1
        COUNTS["of_generator"] += 1

    def counters(self):
        held = [self.stats.seen, self.listed[0], self.annealer.step, self.beta]
        return [self.own, self.of_class, *held, calls, COUNTS["steps"]]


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
        with python_counters.undoing_changes(model, is_eager) as effects:
            model.train_step(None)
            meanwhile()
    return effects


@pytest.mark.parametrize("is_eager", [False, True])
def test_only_the_first_call_counts(model, is_eager):
    model.built = False
    effects = analyze(model, is_eager)
    assert model.counters() == [1] * 8
    assert effects.counters.keys() == {
        *("Counting.own", "Counting.of_class", "Counting.stats.seen", "Counting.listed[0]"),
        *("calls", "COUNTS['steps']", "Annealer.step", "Counting._beta"),
    }


def test_an_attribute_of_a_built_eager_model_counts_only_real_steps(model):
    model.built = True
    assert "Counting.own" not in analyze(model, is_eager=True).counters
    model.train_step(None)
    analyze(model, is_eager=True)
    assert model.own == 1


def test_an_initialization_stays_and_its_flag_is_reported(model):
    assert analyze(model, is_eager=False, times=1).flags == ["Counting.is_ready"]
    assert not analyze(model, is_eager=False).flags
    assert model.width == 4


def test_the_numbers_of_a_data_generator_are_left_alone(model):
    analyze(model, is_eager=False, meanwhile=model.generate)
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
